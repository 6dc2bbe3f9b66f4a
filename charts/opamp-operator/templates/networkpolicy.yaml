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
  - ports: [{port: replicas}]
    from:
    - podSelector:
        matchLabels: {{- include "opamp-operator.selectorLabels" . | nindent 10 }}
  {{- /* A rule with an empty `from` would admit all clients. */}}
  {{- with .Values.networkPolicy.metricsFrom }}
  - ports: [{port: admin}]
    from: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- if and .Values.customMessages.enabled .Values.networkPolicy.messagesFrom }}
  - ports: [{port: messages}]
    from: {{- toYaml .Values.networkPolicy.messagesFrom | nindent 4 }}
  {{- end }}
{{- end }}
