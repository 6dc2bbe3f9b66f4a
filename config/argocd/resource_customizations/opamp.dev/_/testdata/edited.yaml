apiVersion: opamp.dev/v1alpha1
kind: RemoteConfig
metadata: {name: edge, generation: 2}
status:
  observedGeneration: 1
  conditions:
  - {type: Ready, status: "True", reason: Valid, message: "the files are valid"}
