apiVersion: apps/v1
kind: Deployment
metadata: {{- include "opamp-operator.metadata" . | nindent 2 }}
spec:
  replicas: {{ .Values.replicaCount }}
  strategy: {{- toYaml .Values.strategy | nindent 4 }}
  selector:
    matchLabels: {{- include "opamp-operator.selectorLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "opamp-operator.labels" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ include "opamp-operator.serviceAccount" . }}
      {{- include "opamp-operator.pod" . | nindent 6 }}
      # After the preStop hook, the operator needs up to 26 s to close connections and write status.
      terminationGracePeriodSeconds: {{ add .Values.preStopSeconds 40 }}
      {{- with .Values.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      topologySpreadConstraints:
      - topologyKey: kubernetes.io/hostname
        maxSkew: 1
        whenUnsatisfiable: ScheduleAnyway
        matchLabelKeys: [pod-template-hash]
        labelSelector:
          matchLabels: {{- include "opamp-operator.selectorLabels" . | nindent 12 }}
      containers:
      - name: operator
        {{- include "opamp-operator.container" . | nindent 8 }}
        args:
        - run
        {{- with include "opamp-operator.namespaces" . }}
        - --namespaces={{ . }}
        {{- end }}
        {{- with .Values.server.anonymousNamespaces }}
        - --anonymous-namespaces={{ join "," . }}
        {{- end }}
        {{- with include "opamp-operator.tlsSecret" . }}
        - --tls-secret={{ $.Release.Namespace }}/{{ . }}
        {{- else }}
        - "--server-names={{ prepend .Values.server.names (include "opamp-operator.serviceNames" .) | join "," }}"
        {{- end }}
        {{- if .Values.customMessages.enabled }}
        - --messages-listen=0.0.0.0:4321
        {{- end }}
        {{- if .Values.ui.enabled }}
        - --ui-port=4322
        {{- end }}
        - --replica-listen=0.0.0.0:4323
        {{- if or .Values.prometheus.serviceMonitor.enabled .Values.prometheus.rules.enabled .Values.prometheus.dashboard.enabled (get .Values.config "fleet-metrics") }}
        - --fleet-metrics
        {{- end }}
        {{- range $flag, $value := omit .Values.config "fleet-metrics" }}
        {{- if kindIs "bool" $value }}
        {{- if $value }}
        - --{{ $flag }}
        {{- end }}
        {{- else if kindIs "float64" $value }}
        {{- /* Helm would print a large number as 1e+06. */}}
        - --{{ $flag }}={{ int64 $value }}
        {{- else }}
        - {{ printf "--%s=%s" $flag (join "," $value) | quote }}
        {{- end }}
        {{- end }}
        env:
        - name: POD_NAME
          valueFrom: {fieldRef: {fieldPath: metadata.name}}
        - name: POD_NAMESPACE
          valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
        - name: POD_IP
          valueFrom: {fieldRef: {fieldPath: status.podIP}}
        {{- with .Values.extraEnv }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        ports:
        - {name: opamp, containerPort: 4320}
        - {name: admin, containerPort: 8080}
        - {name: replicas, containerPort: 4323}
        {{- if .Values.customMessages.enabled }}
        - {name: messages, containerPort: 4321}
        {{- end }}
        livenessProbe:
          httpGet: {path: /healthz, port: admin}
          timeoutSeconds: 5
        readinessProbe:
          httpGet: {path: /readyz, port: admin}
          periodSeconds: 2
          timeoutSeconds: 2
        # The Service must stop sending agents to this replica before it closes its port.
        lifecycle:
          preStop:
            sleep: {seconds: {{ .Values.preStopSeconds }}}
