{{- $service := .Values.service -}}
apiVersion: v1
kind: Service
metadata: {{- include "opamp-operator.metadata" . | nindent 2 }}
  {{- with $service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $service.type }}
  {{- if ne $service.type "ClusterIP" }}
  externalTrafficPolicy: {{ $service.externalTrafficPolicy }}
  {{- end }}
  {{- with $service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{- toYaml . | nindent 2 }}
  {{- end }}
  sessionAffinity: {{ $service.sessionAffinity }}
  selector: {{- include "opamp-operator.selectorLabels" . | nindent 4 }}
  ports:
  - {name: opamp, port: {{ $service.port }}, targetPort: opamp}
