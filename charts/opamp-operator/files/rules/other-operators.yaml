# To detect another operator that also serves all namespaces.
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [list]
