{{- if .Values.tlsRoute.enabled }}
{{- $hostnames := (include "opamp-operator.serverNames" . | fromYaml).dnsNames }}
{{- if not (and $hostnames .Values.tlsRoute.parentRefs) }}
{{- fail "a TLSRoute needs a host name in server.names and a Gateway in tlsRoute.parentRefs" }}
{{- end }}
apiVersion: gateway.networking.k8s.io/v1
kind: TLSRoute
metadata: {{- include "opamp-operator.metadata" . | nindent 2 }}
spec:
  parentRefs: {{- toYaml .Values.tlsRoute.parentRefs | nindent 2 }}
  hostnames: {{- toYaml $hostnames | nindent 2 }}
  rules:
  - backendRefs:
    - {name: {{ .Values.fullnameOverride }}, port: {{ .Values.service.port }}}
{{- end }}
