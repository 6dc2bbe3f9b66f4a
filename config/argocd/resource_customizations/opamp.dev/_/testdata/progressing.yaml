apiVersion: opamp.dev/v1alpha1
kind: AgentFleet
metadata: {name: edge, generation: 2}
status:
  observedGeneration: 2
  conditions:
  - {type: Ready, status: "False", reason: Progressing, message: "reading inputs"}
  - {type: Reconciling, status: "True", reason: Progressing, message: "reading inputs"}
