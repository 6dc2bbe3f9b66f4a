# The fleet of all collectors. A collector reports the name of its distribution
# as service.name. Show the fleet and its members with
#   kubectl get fleets,agents -n telemetry
apiVersion: opamp.dev/v1alpha1
kind: AgentFleet
metadata:
  name: edge
  namespace: telemetry
spec:
  selector:
    matchExpressions:
    - key: service.name
      operator: In
      values: [otelcol, otelcol-contrib, otelcol-k8s]
  remoteConfigs:
  - name: base
  - name: own-telemetry
  - name: host-metrics        # only for members on Linux
    selector:
      matchExpressions:
      - key: os.type
        operator: In
        values: [linux]
  rollout:                    # the defaults
    steps:
    - {agents: 1, soak: 30s}
    - {agents: 10%, soak: 1m}
    - {agents: 50%, soak: 2m}
    - {agents: 100%, soak: 30s}
    maxFailures: 2%
    failurePolicy: Rollback
  enrollment:
    methods: [Anonymous]
  effectiveConfig: Hash
  retention:
    disconnectedFor: 24h
