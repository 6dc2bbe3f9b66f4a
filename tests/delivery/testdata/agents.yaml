# 300 agents in one pod. They log each connection and each failed attempt.
apiVersion: v1
kind: Pod
metadata: {name: agents, namespace: telemetry}
spec:
  restartPolicy: Never
  securityContext: {runAsNonRoot: true, runAsUser: 10001, seccompProfile: {type: RuntimeDefault}}
  containers:
  - name: agents
    image: localhost/agents:1
    args:
    - -endpoint=wss://opamp-operator.opamp-system.svc:4320/v1/opamp
    - -ca=/ca/ca.crt
    - "-header=Authorization: Bearer token-of-the-load-fleet"
    - -count=300
    - -non-identifying=host.name=host-{index}
    - -start-rate=100
    - -custom=io.opentelemetry.pause
    - -events
    # Without a request, the pod gets so little CPU on a busy node that its TLS handshakes time out.
    resources: {requests: {cpu: 500m}}
    securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
    volumeMounts: [{name: ca, mountPath: /ca}]
  volumes: [{name: ca, configMap: {name: opamp-ca}}]
