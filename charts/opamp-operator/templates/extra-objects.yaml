{{- /* No `tpl`: the double braces in a RemoteConfig are meant for the operator. */}}
{{- range .Values.extraObjects }}
---
{{ toYaml . }}
{{- end }}
