{{- if .Values.rbac.userRoles }}
{{- $resources := list }}
{{- range $path, $_ := .Files.Glob "files/crds/*.yaml" }}
{{- $resources = append $resources ($.Files.Get $path | fromYaml).spec.names.plural }}
{{- end }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Values.fullnameOverride }}-view
  labels: {{- include "opamp-operator.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-view: "true"
rules:
- apiGroups: [opamp.dev]
  resources: [{{ join ", " $resources }}]
  verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Values.fullnameOverride }}-edit
  labels: {{- include "opamp-operator.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
rules:
{{- /* Without the admission policy, a user who can write an Agent can approve it. */}}
- apiGroups: [opamp.dev]
  resources: [{{ ternary $resources (without $resources "agents") .Values.admissionPolicy.enabled | join ", " }}]
  verbs: [get, list, watch, create, update, patch, delete, deletecollection]
---
# Bind this role to the users who approve, deny and revoke agents.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Values.fullnameOverride }}-agent-approver
  labels: {{- include "opamp-operator.labels" . | nindent 4 }}
rules:
- apiGroups: [opamp.dev]
  resources: [agents]
  verbs: [approve, get, list, watch, patch]
{{- end }}
