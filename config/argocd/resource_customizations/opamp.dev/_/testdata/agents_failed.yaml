apiVersion: opamp.dev/v1alpha1
kind: AgentFleet
metadata: {name: edge, generation: 2}
status:
  observedGeneration: 2
  conditions:
  - {type: Ready, status: "False", reason: AgentsFailed, message: "3 of 20 agents failed"}
  - {type: Stalled, status: "True", reason: AgentsFailed, message: "3 of 20 agents failed"}
