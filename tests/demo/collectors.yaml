# The fleet of the five real collectors. demo.sh fills in the address of the backend.
apiVersion: opamp.dev/v1alpha1
kind: RemoteConfig
metadata: {name: vms}
spec:
  format: OpenTelemetryCollector
  files:
  - name: collector.yaml
    body: |
      receivers:
        hostmetrics: {collection_interval: 1s, scrapers: {memory: {}}}
      exporters:
        otlphttp: {endpoint: "http://BACKEND"}
      service:
        telemetry: {metrics: {level: none}}    # leaves port 8888 to your own collectors
        pipelines:
          metrics: {receivers: [hostmetrics], exporters: [otlphttp]}
---
apiVersion: opamp.dev/v1alpha1
kind: AgentFleet
metadata: {name: vms}
spec:
  selector:
    matchAttributes: {service.name: vm-collector}
  remoteConfigs:
  - name: vms
  rollout:
    steps:
    - {agents: 1, soak: 10s}
    - {agents: 100%}
  enrollment:
    methods: [Anonymous]
