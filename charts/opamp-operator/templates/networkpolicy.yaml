{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "opamp-operator.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "opamp-operator.selectorLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
  - ports: [{port: opamp}]
  {{- /* A rule with an empty `from` would admit all clients. */}}
  {{- with .Values.networkPolicy.metricsFrom }}
  - ports: [{port: admin}]
    from: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- if .Values.customMessages.enabled }}
  - ports: [{port: messages}]
    from:
    - podSelector:
        matchLabels: {{- include "opamp-operator.selectorLabels" . | nindent 10 }}
    {{- with .Values.networkPolicy.messagesFrom }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- end }}
{{- end }}
