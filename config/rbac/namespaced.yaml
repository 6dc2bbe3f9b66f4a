# The rights of the operator. Each verb is listed, because "*" would include verbs
# that are only for users, such as `approve`.
# With this variant, the operator serves only the fleets of the namespace `telemetry`:
# run it with `--namespaces telemetry`. For each further namespace, copy the last Role
# and its binding. The only cluster-wide right is to check tokens of ServiceAccounts.
# Without it, agents cannot use the method `ServiceAccount`.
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
  name: opamp-operator-token-review
rules:
# Kubernetes has no namespaced right to check tokens of ServiceAccounts.
- apiGroups: [authentication.k8s.io]
  resources: [tokenreviews]
  verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: opamp-operator-token-review
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: opamp-operator-token-review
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
---
# The operator's own namespace contains the Agents without a fleet. It can also contain fleets.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: opamp-operator-fleets
  namespace: opamp-system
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
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: opamp-operator-fleets
  namespace: opamp-system
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: opamp-operator-fleets
subjects:
- kind: ServiceAccount
  name: opamp-operator
  namespace: opamp-system
---
# Rights in each namespace that the operator serves.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: opamp-operator
  namespace: telemetry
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
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: opamp-operator
  namespace: telemetry
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: opamp-operator
subjects:
- kind: ServiceAccount
  name: opamp-operator
  namespace: opamp-system
