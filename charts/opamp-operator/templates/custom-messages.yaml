{{- if .Values.customMessages.enabled }}
# A separate Service, so that a load balancer for agents never publishes this port.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Values.fullnameOverride }}-messages
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "opamp-operator.labels" . | nindent 4 }}
spec:
  selector: {{- include "opamp-operator.selectorLabels" . | nindent 4 }}
  ports:
  - {name: messages, port: 4321, targetPort: messages}
{{- if .Values.rbac.userRoles }}
---
# Bind this role to the ServiceAccounts that send custom messages to agents.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Values.fullnameOverride }}-message-sender
  labels: {{- include "opamp-operator.labels" . | nindent 4 }}
rules:
- apiGroups: [opamp.dev]
  resources: [agents/custommessages]
  verbs: [create]
{{- end }}
{{- end }}
