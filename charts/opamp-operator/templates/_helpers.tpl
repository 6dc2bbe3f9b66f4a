{{- define "opamp-operator.selectorLabels" -}}
app.kubernetes.io/name: opamp-operator
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "opamp-operator.labels" -}}
{{ include "opamp-operator.selectorLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* The metadata of most objects. The labels come last, so that a template can add more. */}}
{{- define "opamp-operator.metadata" -}}
name: {{ .Values.fullnameOverride }}
namespace: {{ .Release.Namespace | quote }}
labels: {{- include "opamp-operator.labels" . | nindent 2 }}
{{- end }}

{{/* Annotations that stop Helm, Argo CD and Flux from deleting an object. */}}
{{- define "opamp-operator.keep" -}}
helm.sh/resource-policy: keep
argocd.argoproj.io/sync-options: Prune=false,Delete=false
kustomize.toolkit.fluxcd.io/prune: disabled
{{- end }}

{{- define "opamp-operator.serviceAccount" -}}
{{ .Values.serviceAccount.name | default .Values.fullnameOverride }}
{{- end }}

{{/* The managed namespaces, separated by commas. Empty means all namespaces. */}}
{{- define "opamp-operator.namespaces" -}}
{{- if not .Values.watchAllNamespaces }}
{{- prepend (.Values.watchNamespaces | default list) .Release.Namespace | uniq | join "," }}
{{- end }}
{{- end }}

{{/* The DNS names of the Services, separated by commas. */}}
{{- define "opamp-operator.serviceNames" -}}
{{- $name := printf "%s.%s" .Values.fullnameOverride .Release.Namespace -}}
{{ $name }},{{ $name }}.svc,{{ $name }}.svc.cluster.local
{{- if .Values.customMessages.enabled }}
{{- $name = printf "%s-messages.%s" .Values.fullnameOverride .Release.Namespace -}}
,{{ $name }},{{ $name }}.svc,{{ $name }}.svc.cluster.local
{{- end }}
{{- end }}

{{/* server.names as YAML, split into dnsNames and ipAddresses. */}}
{{- define "opamp-operator.serverNames" -}}
{{- $names := dict "dnsNames" list "ipAddresses" list }}
{{- range .Values.server.names }}
{{- $key := regexMatch "^[0-9.]+$|:" . | ternary "ipAddresses" "dnsNames" }}
{{- $_ := set $names $key (append (get $names $key) .) }}
{{- end }}
{{- toYaml $names }}
{{- end }}

{{/* The endpoint for agents in the cluster, without its scheme. */}}
{{- define "opamp-operator.endpoint" -}}
{{ .Values.fullnameOverride }}.{{ .Release.Namespace }}.svc:{{ .Values.service.port }}{{ .Values.config.path | default "/v1/opamp" }}
{{- end }}

{{/* The Secret with the server's certificate. Empty means that the operator issues the certificate. */}}
{{- define "opamp-operator.tlsSecret" -}}
{{- $tls := .Values.server.tls }}
{{- $tls.secretName | default (ternary (printf "%s-tls" .Values.fullnameOverride) "" $tls.certManager.enabled) }}
{{- end }}

{{/* The fields that the operator's pods and the test pod share. */}}
{{- define "opamp-operator.pod" -}}
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- /* Kubernetes would set variables with the prefix OPAMP_OPERATOR_, which is also the prefix of the flags. */}}
enableServiceLinks: false
{{- range $field, $value := pick .Values "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ dict $field $value | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{/* The fields that the operator's container and the test container share. */}}
{{- define "opamp-operator.container" -}}
{{- $image := .Values.image -}}
image: {{ $image.repository }}{{ with $image.digest }}@{{ . }}{{ else }}:{{ $image.tag | default .Chart.AppVersion }}{{ end }}
imagePullPolicy: {{ $image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext: {{- toYaml .Values.securityContext | nindent 2 }}
resources: {{- toYaml .Values.resources | nindent 2 }}
{{- end }}

{{/*
Grants the operator the rules of files/rules/<rules>.yaml: with a Role in each of the comma-separated <namespaces>, or
with a ClusterRole if <namespaces> is empty.
*/}}
{{- define "opamp-operator.grant" -}}
{{- $root := .root }}
{{- $name := printf "%s-%s" $root.Values.fullnameOverride .rules }}
{{- range $namespace := splitList "," .namespaces }}
{{- $kind := empty $namespace | ternary "ClusterRole" "Role" }}
{{- $metadata := dict "name" $name "labels" (include "opamp-operator.labels" $root | fromYaml) }}
{{- if $namespace }}{{ $_ := set $metadata "namespace" $namespace }}{{ end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata: {{- toYaml $metadata | nindent 2 }}
rules:
{{ printf "files/rules/%s.yaml" $.rules | $root.Files.Get | trim }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata: {{- toYaml $metadata | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {{ $kind }}
  name: {{ $name }}
subjects:
- kind: ServiceAccount
  name: {{ include "opamp-operator.serviceAccount" $root }}
  namespace: {{ $root.Release.Namespace | quote }}
{{- end }}
{{- end }}
