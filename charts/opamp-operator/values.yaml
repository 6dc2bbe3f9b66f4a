# Namespaces whose fleets the operator manages. It can read and write the Secrets of these namespaces, and of its own.
watchNamespaces: [telemetry]
# Manage all namespaces instead. The operator can then read and write every Secret of the cluster.
watchAllNamespaces: false
# Create those of watchNamespaces that do not exist. The chart never deletes a namespace.
createNamespaces: true

image:
  # In a clone, this is the image that you build. A released chart names the published image.
  repository: localhost/opamp-operator
  # The default is the appVersion of the chart.
  tag: ""
  # Takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

server:
  # Host names and addresses for the server's certificate, besides the names of the Service.
  names: []
  # Namespaces whose fleets may admit agents without credentials.
  anonymousNamespaces: []
  # By default, the operator's CA issues the server's certificate.
  tls:
    # Use this Secret of the type kubernetes.io/tls in the operator's namespace.
    secretName: ""
    certManager:
      # Request the certificate from cert-manager.
      enabled: false
      # For example {kind: ClusterIssuer, name: company-ca}.
      issuerRef: {}
      # Also request the names of the Service. Public CAs refuse them.
      includeServiceNames: true

# Other flags of `opamp-operator run`, for example {max-agents: 20000, log-format: json}. See docs/operations.md.
config: {}

# The Service for agents.
service:
  type: ClusterIP
  port: 4320
  annotations: {}
  # For LoadBalancer and NodePort. Local keeps the addresses of agents; the operator limits failed logins per address.
  externalTrafficPolicy: Local
  loadBalancerSourceRanges: []
  # ClientIP keeps an agent that polls over HTTP on one replica.
  sessionAffinity: None

# A Gateway API TLSRoute for the host names in server.names. The Gateway's listener must use the mode Passthrough.
tlsRoute:
  enabled: false
  parentRefs: []

# The live page of `kubectl opamp ui`. It listens on 127.0.0.1, so only users who may forward a port of the pods reach it.
ui:
  enabled: true

# A port and a Service for clients that send custom messages to agents. See docs/tasks/talk-to-an-agent.md.
# Sinks work without this. They need config.sink-hosts.
customMessages:
  enabled: false

# Opens the port for agents to all clients, the port between replicas only to the operator's pods, and the port for
# metrics only to metricsFrom.
networkPolicy:
  enabled: false
  metricsFrom:
  - namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: monitoring}
  # The clients that can reach the port for custom messages.
  messagesFrom: []

# Each of these adds metrics that name the fleets of all tenants. Enable networkPolicy, so that only Prometheus reads them.
prometheus:
  # The ServiceMonitor and the rules need the Prometheus operator. Set the labels that your Prometheus selects.
  serviceMonitor:
    enabled: false
    labels: {}
    interval: 30s
  rules:
    enabled: false
    labels: {}
    # The page that alerts link to.
    runbookUrl: docs/runbook.md
  # A ConfigMap for Grafana's dashboard sidecar.
  dashboard:
    enabled: false
    labels: {grafana_dashboard: "1"}

crds:
  # Install and upgrade the custom resource definitions.
  enabled: true
  # Keep them on uninstall. If this is false, an uninstall deletes all fleets, configurations and Agents.
  keep: true

serviceAccount:
  create: true
  # The default is fullnameOverride.
  name: ""
  annotations: {}
rbac:
  # Create the roles of the operator.
  create: true
  # Allow the operator to request the certificates of agents from cert-manager.
  certManager: false
  # Further namespaces in which the operator may report the refusals of agents as Events of their pods. They must exist.
  podEventNamespaces: []
  # Extend the roles view, edit and admin, and create a role for users who approve agents.
  userRoles: true
# Only users with the verb `approve` may approve, deny and revoke agents. Only those who may list Agents can reach the
# live page. Also refuses very deep `managedFields`.
admissionPolicy:
  enabled: true

# The name of the Deployment and the Service, and the prefix of all other names. Agents have it in their endpoint.
fullnameOverride: opamp-operator
replicaCount: 2
# All new replicas start together. Otherwise agents would move to another old replica and reconnect twice.
strategy:
  rollingUpdate: {maxSurge: 100%, maxUnavailable: 0}
# How long a terminating replica still accepts connections. Raise it if your load balancer needs longer to remove one.
preStopSeconds: 5
podDisruptionBudget:
  enabled: true
  maxUnavailable: 1
resources:
  requests: {cpu: 50m, memory: 128Mi}
  limits: {memory: 1Gi}
# On OpenShift, set runAsUser and runAsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
podAnnotations: {}
podLabels: {}
priorityClassName: ""
nodeSelector: {kubernetes.io/os: linux}
tolerations: []
affinity: {}
extraEnv: []
# More objects for this release, installed unchanged. Kinds of opamp.dev need their definitions in the cluster first.
extraObjects: []
