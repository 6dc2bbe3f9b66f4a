{{- $rules := .Values.prometheus.rules }}
{{- if $rules.enabled }}
{{- $job := `job="opamp-operator"` }}
{{- $spec := .Files.Get "files/alerts.yaml" | fromYaml }}
{{- range $spec.groups }}
{{- range .rules }}
{{- /* The metrics of a fleet have the namespace of the fleet. */}}
{{- if not (contains "by (namespace, fleet)" .expr) }}
{{- $_ := replace $job (printf "%s,namespace=%q" $job $.Release.Namespace) .expr | set . "expr" }}
{{- end }}
{{- $_ := printf "%s#%s" $rules.runbookUrl (lower .alert) | set .annotations "runbook_url" }}
{{- end }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- include "opamp-operator.metadata" . | nindent 2 }}
    {{- with $rules.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec: {{- toYaml $spec | nindent 2 }}
{{- end }}
