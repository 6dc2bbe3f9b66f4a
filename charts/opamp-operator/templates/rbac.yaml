{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "opamp-operator.serviceAccount" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "opamp-operator.labels" . | nindent 4 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
{{- if .Values.rbac.create }}
{{- include "opamp-operator.grant" (dict "root" . "rules" "fleets" "namespaces" (include "opamp-operator.namespaces" .)) }}
{{- include "opamp-operator.grant" (dict "root" . "rules" "own-namespace" "namespaces" .Release.Namespace) }}
{{- include "opamp-operator.grant" (dict "root" . "rules" "token-review" "namespaces" "") }}
{{- with .Values.rbac.podEventNamespaces }}
{{- include "opamp-operator.grant" (dict "root" $ "rules" "pod-events" "namespaces" (uniq . | join ",")) }}
{{- end }}
{{- if .Values.watchAllNamespaces }}
{{- include "opamp-operator.grant" (dict "root" . "rules" "other-operators" "namespaces" "") }}
{{- end }}
{{- end }}
