{{- /*
A Role needs its namespace. Helm refuses to install an object that others have created, so such a namespace is left out.
A namespace that this release has created stays in it, because Helm 3 could not roll back otherwise.
*/}}
{{- if .Values.createNamespaces }}
{{- range without (.Values.watchNamespaces | default list) .Release.Namespace | uniq }}
{{- $existing := lookup "v1" "Namespace" "" . }}
{{- $name := dig "metadata" "annotations" "meta.helm.sh/release-name" "" $existing }}
{{- $namespace := dig "metadata" "annotations" "meta.helm.sh/release-namespace" "" $existing }}
{{- if or (not $existing) (and (eq $name $.Release.Name) (eq $namespace $.Release.Namespace)) }}
---
apiVersion: v1
kind: Namespace
metadata:
  name: {{ quote . }}
  annotations: {{- include "opamp-operator.keep" $ | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}
