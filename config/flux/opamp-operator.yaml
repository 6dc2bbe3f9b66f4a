# Installs the operator with Flux. Replace the URL with that of your clone, and the image with the one that you pushed.
apiVersion: source.toolkit.fluxcd.io/v1
kind: GitRepository
metadata: {name: opamp-operator, namespace: flux-system}
spec:
  interval: 1h
  url: https://git.example.com/opamp-operator
  ref: {branch: main}
---
apiVersion: helm.toolkit.fluxcd.io/v2
kind: HelmRelease
metadata: {name: opamp-operator, namespace: flux-system}
spec:
  interval: 1h
  releaseName: opamp-operator
  targetNamespace: opamp-system
  storageNamespace: opamp-system
  chart:
    spec:
      chart: charts/opamp-operator
      sourceRef: {kind: GitRepository, name: opamp-operator}
  install: {createNamespace: true}
  upgrade:
    remediation: {retries: 2}
  test: {enable: true}
  values:
    image: {repository: registry.example.com/opamp-operator}
    watchNamespaces: [telemetry]
