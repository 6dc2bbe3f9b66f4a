{{- if .Values.prometheus.serviceMonitor.enabled }}
# A separate Service, so that a load balancer for agents never publishes the metrics.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Values.fullnameOverride }}-metrics
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "opamp-operator.labels" . | nindent 4 }}
spec:
  clusterIP: None
  selector: {{- include "opamp-operator.selectorLabels" . | nindent 4 }}
  ports:
  - {name: admin, port: 8080, targetPort: admin}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {{- include "opamp-operator.metadata" . | nindent 2 }}
    {{- with .Values.prometheus.serviceMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  # The alerts select job="opamp-operator".
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "opamp-operator.selectorLabels" . | nindent 6 }}
  endpoints:
  - port: admin
    # The metrics of a fleet have the namespace of the fleet.
    honorLabels: true
    interval: {{ .Values.prometheus.serviceMonitor.interval }}
{{- end }}
