# A fleet, its configuration, and a collector on each node. docs/quickstart.md explains the parts.
# Install the chart first: it creates the namespace `telemetry`.
apiVersion: opamp.dev/v1alpha1
kind: RemoteConfig
metadata: {name: base, namespace: telemetry}
spec:
  format: OpenTelemetryCollector
  files:
  - name: collector.yaml
    contentType: text/yaml
    body: |
      receivers:
        otlp:
          protocols:
            http: {endpoint: "0.0.0.0:4318"}
        hostmetrics:
          collection_interval: 10s
          scrapers:
            memory: {}
      exporters:
        debug:
          verbosity: basic
      service:
        pipelines:
          metrics:
            receivers: [otlp, hostmetrics]
            exporters: [debug]
---
# All collectors share one ServiceAccount. With a certificate, each has its own identity, which you can revoke.
apiVersion: opamp.dev/v1alpha1
kind: ConnectionSettings
metadata: {name: edge, namespace: telemetry}
spec:
  opamp:
    endpoint: wss://opamp-operator.opamp-system.svc:4320/v1/opamp
    certificate: {source: Issued}
---
apiVersion: opamp.dev/v1alpha1
kind: AgentFleet
metadata: {name: edge, namespace: telemetry}
spec:
  selector:
    matchAttributes: {service.name: otelcol-contrib}
  remoteConfigs:
  - name: base
  connectionSettings: {name: edge}
  enrollment:
    methods: [ServiceAccount, ClientCertificate]
    serviceAccounts: [{namespace: telemetry, name: collector}]
  rollout:                    # shorter than the default steps, which take four minutes
    steps:
    - {agents: 1, soak: 10s}
    - {agents: 100%}
  retention: {disconnectedFor: 1h}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: collector, namespace: telemetry}
automountServiceAccountToken: false
---
apiVersion: v1
kind: ConfigMap
metadata: {name: supervisor, namespace: telemetry}
data:
  supervisor.yaml: |
    server:
      endpoint: wss://opamp-operator.opamp-system.svc:4320/v1/opamp
      token_file: /etc/opamp/token
      tls: {ca_file: /etc/opamp/ca.crt}
    capabilities:
      accepts_remote_config: true
      accepts_restart_command: true
      accepts_opamp_connection_settings: true
      reports_available_components: true
      reports_remote_config: true    # only for the official supervisor before 0.161
    agent:
      executable: /otelcol-contrib
      # Only for the official supervisor. docs/clients.md explains them.
      validate_config: true
      passthrough_logs: true
      config_apply_timeout: 20s
      bootstrap_timeout: 30s
    storage:
      directory: /var/lib/opamp
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: collector, namespace: telemetry}
spec:
  minReadySeconds: 5    # the supervisor reports success when the collector has run for 3 s
  selector:
    matchLabels: {app.kubernetes.io/name: collector}
  template:
    metadata:
      labels: {app.kubernetes.io/name: collector}
      annotations: {kubectl.kubernetes.io/default-container: collector}
    spec:
      serviceAccountName: collector
      nodeSelector: {kubernetes.io/os: linux}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      # The operator's image contains the supervisor. This container copies it, so that the collector's image needs no change.
      initContainers:
      - name: copy-supervisor
        image: localhost/opamp-operator:0.1.0
        command: [/opamp-supervisor, copy-to, /supervisor]
        securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
        volumeMounts:
        - {name: supervisor, mountPath: /supervisor}
      containers:
      - name: collector
        image: docker.io/otel/opentelemetry-collector-contrib:0.149.0
        command: [/supervisor/opamp-supervisor, --config, /etc/opamp/supervisor.yaml]
        securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
        resources:
          requests: {cpu: 50m, memory: 128Mi}
          limits: {memory: 512Mi}
        # The RemoteConfig opens this port, so the pod is ready when the collector runs its configuration.
        readinessProbe:
          tcpSocket: {port: 4318}
          periodSeconds: 2
        volumeMounts:
        - {name: supervisor, mountPath: /supervisor, readOnly: true}
        - {name: opamp, mountPath: /etc/opamp}
        - {name: state, mountPath: /var/lib/opamp}
      volumes:
      - {name: supervisor, emptyDir: {}}
      - {name: state, emptyDir: {}}
      - name: opamp
        projected:
          sources:
          - configMap: {name: supervisor}
          - configMap: {name: opamp-ca}    # the operator publishes it in each namespace with a fleet
          - serviceAccountToken: {audience: opamp.dev, expirationSeconds: 3600, path: token}
