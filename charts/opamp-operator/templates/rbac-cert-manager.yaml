{{- if and .Values.rbac.create .Values.rbac.certManager }}
{{- include "opamp-operator.grant" (dict "root" . "rules" "cert-manager" "namespaces" (include "opamp-operator.namespaces" .)) }}
{{- end }}
