{{- /* Only a certificate of the operator's CA is verified. Another certificate may not name the Service. */}}
{{- $verify := not (or .Values.config.plaintext (include "opamp-operator.tlsSecret" .)) -}}
apiVersion: v1
kind: Pod
metadata:
  name: {{ .Values.fullnameOverride }}-test
  namespace: {{ .Release.Namespace | quote }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  {{- include "opamp-operator.pod" . | nindent 2 }}
  containers:
  - name: probe
    {{- include "opamp-operator.container" . | nindent 4 }}
    args:
    - probe
    - {{ if .Values.config.plaintext }}http{{ else }}https{{ end }}://{{ include "opamp-operator.endpoint" . }}
    {{- if $verify }}
    - --ca-file=/ca/ca.crt
    volumeMounts:
    - {name: ca, mountPath: /ca}
  volumes:
  - name: ca
    configMap: {name: opamp-ca}
    {{- end }}
