apiVersion: opamp.dev/v1alpha1
kind: RemoteConfig
metadata: {name: edge, generation: 2}
status:
  observedGeneration: 2
  conditions:
  - {type: Ready, status: "False", reason: InvalidYaml, message: "collector.yaml is not valid YAML"}
  - {type: Stalled, status: "True", reason: InvalidYaml, message: "collector.yaml is not valid YAML"}
