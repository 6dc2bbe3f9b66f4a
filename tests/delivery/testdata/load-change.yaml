# Gives the fleet of fleets.yaml a configuration.
apiVersion: opamp.dev/v1alpha1
kind: RemoteConfig
metadata: {name: load, namespace: telemetry}
spec:
  files: [{name: load.txt, contentType: text/plain, body: hello}]
---
apiVersion: opamp.dev/v1alpha1
kind: AgentFleet
metadata: {name: load, namespace: telemetry}
spec:
  selector: {matchAttributes: {service.name: otelcol}}
  enrollment: {methods: [EnrollmentToken]}
  customCapabilities: [{capability: io.opentelemetry.pause}]
  remoteConfigs: [{name: load}]
