{{- /* The definitions cannot be templates, because their descriptions contain double braces. */}}
{{- if .Values.crds.enabled }}
{{- $metadata := dict "labels" (include "opamp-operator.labels" . | fromYaml) }}
{{- if .Values.crds.keep }}
{{- $_ := set $metadata "annotations" (include "opamp-operator.keep" . | fromYaml) }}
{{- end }}
{{- range $path, $_ := .Files.Glob "files/crds/*.yaml" }}
---
{{ mergeOverwrite ($.Files.Get $path | fromYaml) (dict "metadata" $metadata) | toYaml }}
{{- end }}
{{- end }}
