# A fleet for a collector under the official supervisor.
apiVersion: opamp.dev/v1alpha1
kind: RemoteConfig
metadata: {name: official, namespace: telemetry}
spec:
  format: OpenTelemetryCollector
  files:
  - name: collector.yaml
    body: |
      receivers: {nop: {}}
      exporters: {nop: {}}
      service: {pipelines: {metrics: {receivers: [nop], exporters: [nop]}}}
---
apiVersion: opamp.dev/v1alpha1
kind: AgentFleet
metadata: {name: official, namespace: telemetry}
spec:
  selector:
    matchAttributes: {supervisor: official}
  remoteConfigs:
  - name: official
  connectionSettings: {name: edge}
  enrollment:
    methods: [ServiceAccount, ClientCertificate]
    serviceAccounts: [{namespace: telemetry, name: official-collector}]
  rollout:
    steps: [{agents: 100%}]
