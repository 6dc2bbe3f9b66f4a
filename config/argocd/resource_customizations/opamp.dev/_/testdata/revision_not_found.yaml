apiVersion: opamp.dev/v1alpha1
kind: AgentFleet
metadata: {name: edge, generation: 2}
status:
  observedGeneration: 2
  conditions:
  - {type: Ready, status: "False", reason: RevisionNotFound, message: "revision 77aa0e1944 does not exist"}
  - {type: Stalled, status: "True", reason: RevisionNotFound, message: "revision 77aa0e1944 does not exist"}
