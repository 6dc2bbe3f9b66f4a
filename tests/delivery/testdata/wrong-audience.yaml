# Like a collector of the quick start, but with a token for the API server, and with the image of config/collector.
apiVersion: v1
kind: Pod
metadata: {name: wrong-audience, namespace: telemetry}
spec:
  serviceAccountName: collector
  terminationGracePeriodSeconds: 1
  securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
  containers:
  - name: collector
    image: localhost/supervised-collector:1
    securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
    volumeMounts:
    - {name: opamp, mountPath: /etc/opamp}
    - {name: state, mountPath: /var/lib/opamp}
  volumes:
  - {name: state, emptyDir: {}}
  - name: opamp
    projected:
      sources:
      - configMap: {name: supervisor}
      - configMap: {name: opamp-ca}
      - serviceAccountToken: {path: token}
