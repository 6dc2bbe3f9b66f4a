# Resources that users write. The operator reads them and writes their status.
- apiGroups: [opamp.dev]
  resources: [agentfleets]
  verbs: [get, list, watch]
- apiGroups: [opamp.dev]
  resources: [remoteconfigs, connectionsettings]
  verbs: [list, watch]
- apiGroups: [opamp.dev]
  resources: [agentfleets/status, remoteconfigs/status, connectionsettings/status]
  verbs: [patch]
# The operator creates an Agent at the first report, labels it, and deletes it later.
- apiGroups: [opamp.dev]
  resources: [agents]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [opamp.dev]
  resources: [agents/status]
  verbs: [patch]
# ConfigMaps that RemoteConfigs and ConnectionSettings reference.
- apiGroups: [""]
  resources: [configmaps]
  verbs: [get, list, watch]
# Secrets that users reference, and Secrets that the operator creates: revisions,
# effective configurations, credentials of fleets and certificates of agents.
- apiGroups: [""]
  resources: [secrets]
  verbs: [get, list, watch, create, update, patch, delete]
- apiGroups: [events.k8s.io]
  resources: [events]
  verbs: [create, patch]
