# The operator reports the refusals of an agent as Events of its pod.
- apiGroups: [events.k8s.io]
  resources: [events]
  verbs: [create]
