{{- $rules := .Values.prometheus.rules }}
{{- if $rules.enabled }}
{{- $job := `job="opamp-operator"` }}
{{- $spec := .Files.Get "files/alerts.yaml" | replace $job (printf "%s,namespace=%q" $job .Release.Namespace) | fromYaml }}
{{- range $spec.groups }}
{{- range .rules }}
{{- $_ := printf "%s#%s" $rules.runbookUrl (lower .alert) | set .annotations "runbook_url" }}
{{- end }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- include "opamp-operator.metadata" . | nindent 2 }}
    {{- with $rules.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec: {{- toYaml $spec | nindent 2 }}
{{- end }}
