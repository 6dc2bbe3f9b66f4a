# Kubernetes has no namespaced right to check tokens of ServiceAccounts.
- apiGroups: [authentication.k8s.io]
  resources: [tokenreviews]
  verbs: [create]
# To check whether a client may send custom messages to an agent.
- apiGroups: [authorization.k8s.io]
  resources: [subjectaccessreviews]
  verbs: [create]
