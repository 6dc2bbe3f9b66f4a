# How agents connect: the endpoint, a token from a Secret and the heartbeat interval.
# The Secret contains the complete value of the header, with `Bearer `. You can change it
# at any time: the operator offers the new value at once, without a new revision. The
# rules of 40-backend.yaml for connections without TLS also apply here.
apiVersion: v1
kind: Secret
metadata:
  name: relay-token
  namespace: telemetry
type: Opaque
stringData:
  header: Bearer replace-this-token
---
apiVersion: opamp.dev/v1alpha1
kind: ConnectionSettings
metadata:
  name: relays
  namespace: telemetry
spec:
  opamp:
    endpoint: ws://127.0.0.1:4320/v1/opamp
    headers:
    - name: Authorization
      valueFrom:
        secretKeyRef:
          name: relay-token
          key: header
    heartbeatInterval: 30s
  # Each section is optional, and only agents with its capability get it. All sections
  # can have `headers`, `certificate`, `tls` and `proxy`.
  ownMetrics:
    endpoint: https://otlp.example.com:4318/v1/metrics
  ownTraces:
    endpoint: https://otlp.example.com:4318/v1/traces
  ownLogs:
    endpoint: https://otlp.example.com:4318/v1/logs
  # The agent defines what these names and settings mean.
  otherConnections:
  - name: kafka
    endpoint: kafka.example.com:9092
    otherSettings:
      topic: logs
---
# A fleet that uses these settings, for collectors with the role `relay`. An agent that
# does not accept connection settings keeps its own.
apiVersion: opamp.dev/v1alpha1
kind: AgentFleet
metadata:
  name: relays
  namespace: telemetry
spec:
  selector:
    matchAttributes:
      opamp.example.com/role: relay
  priority: 10
  remoteConfigs:
  - name: base
  connectionSettings:
    name: relays
  enrollment:
    methods: [Anonymous]
