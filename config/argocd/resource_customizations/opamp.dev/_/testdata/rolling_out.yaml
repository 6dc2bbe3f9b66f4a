apiVersion: opamp.dev/v1alpha1
kind: AgentFleet
metadata: {name: edge, generation: 2}
status:
  observedGeneration: 2
  conditions:
  - {type: Ready, status: "False", reason: RollingOut, message: "step 2 of 4"}
  - {type: Reconciling, status: "True", reason: RollingOut, message: "step 2 of 4"}
