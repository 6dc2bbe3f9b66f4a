apiVersion: opamp.dev/v1alpha1
kind: ConnectionSettings
metadata: {name: edge, generation: 2}
status: {observedGeneration: -1}
