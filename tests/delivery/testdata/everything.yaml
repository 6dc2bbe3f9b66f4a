# Values that turn on every optional part of the chart.
watchNamespaces: [telemetry, "2024"]
imagePullSecrets: [{name: registry}]
server:
  names: [opamp.example.com, 192.0.2.7]
  anonymousNamespaces: ["*"]
  tls:
    certManager: {enabled: true, issuerRef: {kind: ClusterIssuer, name: company-ca}}
config: {log-format: json}
service:
  type: LoadBalancer
  port: 443
  annotations: {example.com/internal: "true"}
  loadBalancerSourceRanges: [10.0.0.0/8]
  sessionAffinity: ClientIP
tlsRoute: {enabled: true, parentRefs: [{name: public, namespace: gateways}]}
ui: {enabled: false}
customMessages: {enabled: true}
networkPolicy: {enabled: true}
prometheus:
  serviceMonitor: {enabled: true, labels: {release: monitoring}}
  rules: {enabled: true, labels: {release: monitoring}}
  dashboard: {enabled: true}
serviceAccount: {name: custom, annotations: {example.com/role: operator}}
rbac: {certManager: true, podEventNamespaces: [default]}
podAnnotations: {example.com/owner: platform}
podLabels: {team: platform}
priorityClassName: system-cluster-critical
tolerations: [{key: dedicated, operator: Exists}]
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms: [{matchExpressions: [{key: pool, operator: In, values: [system]}]}]
extraEnv: [{name: NO_PROXY, value: 10.0.0.0/8}]
extraObjects:
- {apiVersion: v1, kind: ConfigMap, metadata: {name: extra}, data: {file: "{{ agent.uid }}"}}
