apiVersion: opamp.dev/v1alpha1
kind: AgentFleet
metadata: {name: edge, generation: 2}
status:
  observedGeneration: 2
  conditions:
  - {type: Ready, status: "True", reason: Completed, message: "20 agents are up to date"}
