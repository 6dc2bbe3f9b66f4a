# Leader election, and a heartbeat Lease for each replica.
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [get, list, watch, create, update, delete]
# The operator publishes the CA certificate, the revocation list and the owners of client CAs in ConfigMaps.
- apiGroups: [""]
  resources: [configmaps]
  verbs: [list, watch, create, update]
