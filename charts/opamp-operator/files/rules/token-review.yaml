# Kubernetes has no namespaced right to check tokens of ServiceAccounts.
- apiGroups: [authentication.k8s.io]
  resources: [tokenreviews]
  verbs: [create]
