# The fleet of agents.yaml, and its token.
apiVersion: v1
kind: Secret
metadata: {name: load, namespace: telemetry, labels: {opamp.dev/fleet: load}}
type: opamp.dev/enrollment-token
stringData: {token: token-of-the-load-fleet}
---
apiVersion: opamp.dev/v1alpha1
kind: AgentFleet
metadata: {name: load, namespace: telemetry}
spec:
  selector: {matchAttributes: {service.name: otelcol}}
  enrollment: {methods: [EnrollmentToken]}
  customCapabilities: [{capability: io.opentelemetry.pause}]
---
# A fleet in a namespace that the default installation does not manage.
apiVersion: opamp.dev/v1alpha1
kind: AgentFleet
metadata: {name: elsewhere, namespace: default}
spec:
  selector: {matchAttributes: {service.name: elsewhere}}
