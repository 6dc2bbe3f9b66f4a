{{- $certManager := .Values.server.tls.certManager }}
{{- if $certManager.enabled }}
{{- $_ := required "set server.tls.certManager.issuerRef.name to the name of an issuer" $certManager.issuerRef.name }}
{{- $names := include "opamp-operator.serverNames" . | fromYaml }}
{{- if $certManager.includeServiceNames }}
{{- $_ := include "opamp-operator.serviceNames" . | splitList "," | concat $names.dnsNames | set $names "dnsNames" }}
{{- end }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{- include "opamp-operator.metadata" . | nindent 2 }}
spec:
  secretName: {{ include "opamp-operator.tlsSecret" . }}
  issuerRef: {{- toYaml $certManager.issuerRef | nindent 4 }}
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  usages: [digital signature, server auth]
  {{- toYaml $names | nindent 2 }}
{{- end }}
