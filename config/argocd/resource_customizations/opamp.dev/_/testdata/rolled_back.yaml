apiVersion: opamp.dev/v1alpha1
kind: AgentFleet
metadata: {name: edge, generation: 2}
status:
  observedGeneration: 2
  conditions:
  - {type: Ready, status: "False", reason: RolledBack, message: "all agents return to 3f9a1c2b07"}
  - {type: Stalled, status: "True", reason: RolledBack, message: "all agents return to 3f9a1c2b07"}
