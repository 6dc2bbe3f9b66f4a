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
# Each collector gets a certificate, because the supervisor reads its ServiceAccount token only once, and it expires.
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
      headers: {Authorization: "Bearer ${file:/etc/opamp/token}"}
      tls: {ca_file: /etc/opamp/ca.crt}
    capabilities:
      accepts_remote_config: true
      reports_remote_config: true    # from supervisor 0.161 on, leave this line out
      reports_available_components: true
      accepts_opamp_connection_settings: true
    agent:
      executable: /otelcol-contrib
      validate_config: true          # the supervisor refuses an invalid configuration, and the collector keeps running
      passthrough_logs: true         # kubectl logs also shows the collector's log
      config_apply_timeout: 20s      # with the default of 5s, a collector that starts slowly fails a good change
      bootstrap_timeout: 30s         # the default of 3s is too short for a busy node
    storage:
      directory: /var/lib/opamp
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: collector, namespace: telemetry}
spec:
  minReadySeconds: 25    # the supervisor reports success after config_apply_timeout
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
      # No official image contains both programs, so this container copies the supervisor for the next one.
      initContainers:
      - name: copy-supervisor
        image: docker.io/otel/opentelemetry-collector-opampsupervisor:0.149.0
        command: [cp, /usr/local/bin/opampsupervisor, /supervisor/]
        securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
        volumeMounts:
        - {name: supervisor, mountPath: /supervisor}
      containers:
      - name: collector
        image: docker.io/otel/opentelemetry-collector-contrib:0.149.0
        command: [/supervisor/opampsupervisor, --config, /etc/opamp/supervisor.yaml]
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
