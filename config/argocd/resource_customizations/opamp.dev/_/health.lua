-- The health of all kinds of opamp.dev that users write. Their conditions follow kstatus.
local waiting = { status = "Progressing", message = "Waiting for the operator. Does it manage this namespace?" }
if obj.status == nil or obj.status.observedGeneration ~= obj.metadata.generation then
  return waiting
end

local conditions = { Ready = {}, Reconciling = {}, Stalled = {} }
for _, condition in ipairs(obj.status.conditions or {}) do
  conditions[condition.type] = condition
end
local ready = conditions.Ready

if conditions.Stalled.status == "True" then
  return { status = "Degraded", message = conditions.Stalled.message }
elseif conditions.Reconciling.status == "True" then
  return { status = "Progressing", message = conditions.Reconciling.message }
elseif ready.status == "True" then
  return { status = "Healthy", message = ready.message }
elseif ready.status == "Unknown" or ready.reason == "BackendDown" or ready.reason == "WaitingForMetrics" then
  return { status = "Progressing", message = ready.message }
elseif ready.reason == "Paused" or ready.reason == "Frozen" or ready.reason == "AwaitingContinue" or ready.reason == "DataChanged" then
  return { status = "Suspended", message = ready.message }
elseif ready.status == "False" then
  return { status = "Degraded", message = ready.message }
end
return waiting
