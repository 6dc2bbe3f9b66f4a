# A second fleet, for collectors that forward to the backend. An agent that both
# fleets select joins this one, because its priority is higher.
apiVersion: opamp.dev/v1alpha1
kind: AgentFleet
metadata:
  name: gateways
  namespace: telemetry
spec:
  selector:
    matchAttributes:
      opamp.example.com/role: gateway
  priority: 10
  remoteConfigs:
  - name: base
  - name: backend
  enrollment:
    methods: [Anonymous]
  customCapabilities:         # needs --sink-hosts; see docs/tasks/talk-to-an-agent.md
  - capability: io.opentelemetry.discovery
    sink:
      url: http://discovery.telemetry.svc/events
  retention:
    disconnectedFor: Never
