{{- if .Values.prometheus.dashboard.enabled }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Values.fullnameOverride }}-dashboard
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- merge (include "opamp-operator.labels" . | fromYaml) .Values.prometheus.dashboard.labels | toYaml | nindent 4 }}
data:
  opamp-operator.json: | {{- .Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
