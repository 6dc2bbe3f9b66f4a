# The rights of the operator. Each verb is listed, because "*" would include verbs
# that are only for users, such as `approve`.
# With this variant, the operator serves fleets in all namespaces.
apiVersion: v1
kind: Namespace
metadata:
  name: opamp-system
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: opamp-operator
  namespace: opamp-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: opamp-operator
rules:
# Resources that users write. The operator reads them and writes their status.
- apiGroups: [opamp.dev]
  resources: [agentfleets]
  verbs: [get, list, watch]
- apiGroups: [opamp.dev]
  resources: [remoteconfigs, connectionsettings]
  verbs: [list, watch]
- apiGroups: [opamp.dev]
  resources: [agentfleets/status, remoteconfigs/status, connectionsettings/status]
  verbs: [patch]
# The operator creates an Agent at the first report, labels it, and deletes it later.
- apiGroups: [opamp.dev]
  resources: [agents]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [opamp.dev]
  resources: [agents/status]
  verbs: [patch]
# ConfigMaps that RemoteConfigs and ConnectionSettings reference.
- apiGroups: [""]
  resources: [configmaps]
  verbs: [get, list, watch]
# Secrets that users reference, and Secrets that the operator creates: revisions,
# effective configurations, credentials of fleets and certificates of agents.
- apiGroups: [""]
  resources: [secrets]
  verbs: [get, list, watch, create, update, patch, delete]
- apiGroups: [events.k8s.io]
  resources: [events]
  verbs: [create, patch]
# To detect another operator that also serves all namespaces.
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [list]
# Kubernetes has no namespaced right to check tokens of ServiceAccounts.
- apiGroups: [authentication.k8s.io]
  resources: [tokenreviews]
  verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: opamp-operator
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: opamp-operator
subjects:
- kind: ServiceAccount
  name: opamp-operator
  namespace: opamp-system
---
# Rights in the operator's own namespace.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: opamp-operator
  namespace: opamp-system
rules:
# Leader election, and a heartbeat Lease for each replica.
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [get, list, watch, create, update, delete]
# The operator publishes the CA certificate, the revocation list and the owners of client CAs in ConfigMaps.
- apiGroups: [""]
  resources: [configmaps]
  verbs: [list, watch, create, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: opamp-operator
  namespace: opamp-system
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: opamp-operator
subjects:
- kind: ServiceAccount
  name: opamp-operator
  namespace: opamp-system
