{{- if .Values.admissionPolicy.enabled }}
{{- $name := .Values.fullnameOverride }}
# Only users with the verb `approve` on agents.opamp.dev can approve, deny and revoke
# agents. The right to write Agents is not enough. The operator does not have this verb.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}-agent-access
  labels: {{- include "opamp-operator.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
    - apiGroups: [opamp.dev]
      apiVersions: ["*"]
      operations: [CREATE, UPDATE, DELETE]
      resources: [agents]
  # Allows the deletion of a namespace that contains a denied agent.
  matchConditions:
  - name: not-namespace-deletion
    expression: "request.operation != 'DELETE' || request.userInfo.username != 'system:serviceaccount:kube-system:namespace-controller'"
  variables:
  - name: now
    expression: "object == null ? '' : object.?spec.?access.orValue('')"
  - name: was
    expression: "oldObject == null ? '' : oldObject.?spec.?access.orValue('')"
  - name: isOperator
    expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:{{ include "opamp-operator.serviceAccount" . }}'
  - name: mayApprove
    expression: authorizer.group('opamp.dev').resource('agents').namespace(request.namespace).name(request.name).check('approve').allowed()
  validations:
  # Includes DELETE, because the operator would create a deleted Agent again without `spec.access`.
  - expression: >-
      (request.operation == 'DELETE' ? !(variables.was in ['Denied', 'Revoked']) : variables.now == variables.was) || variables.mayApprove
    reason: Forbidden
    messageExpression: >-
      'only holders of the verb approve on agents.opamp.dev may set, change or remove spec.access, or delete an agent that is denied or revoked; '
      + request.userInfo.username + ' is not one. See: kubectl auth can-i approve agents.opamp.dev -n ' + request.namespace
  # The denial would end with the object, and any editor can complete a deletion that a finalizer holds up.
  - expression: >-
      request.operation != 'UPDATE' || !has(oldObject.metadata.deletionTimestamp) ||
      variables.was in ['Denied', 'Revoked'] || !(variables.now in ['Denied', 'Revoked'])
    reason: Forbidden
    message: this Agent is being deleted, so a denial or revocation would not last; remove its metadata.finalizers, then try again
  # The label passes a revocation on to this Agent.
  - expression: >-
      (object == null ? '' : object.metadata.?labels[?'opamp.dev/predecessor'].orValue('')) ==
      (oldObject == null ? '' : oldObject.metadata.?labels[?'opamp.dev/predecessor'].orValue('')) ||
      variables.isOperator || variables.mayApprove
    reason: Forbidden
    message: only holders of the verb approve on agents.opamp.dev may set, change or remove the label opamp.dev/predecessor, or delete an Agent that has it
  # After a restore without status, the label says for which identity the approval is.
  - expression: >-
      request.operation != 'UPDATE' ||
      object.metadata.?labels[?'opamp.dev/identity'].orValue('') == oldObject.metadata.?labels[?'opamp.dev/identity'].orValue('') ||
      variables.isOperator || variables.mayApprove
    reason: Forbidden
    message: only holders of the verb approve on agents.opamp.dev may set, change or remove the label opamp.dev/identity
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}-agent-access
  labels: {{- include "opamp-operator.labels" . | nindent 4 }}
spec:
  policyName: {{ $name }}-agent-access
  validationActions: [Deny]
---
# The operator can create Secrets. Without this policy, it could create a Secret that
# Kubernetes fills with the token of any ServiceAccount, even one that can approve agents.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}-secrets
  labels: {{- include "opamp-operator.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
    - apiGroups: [""]
      apiVersions: [v1]
      operations: [CREATE, UPDATE]
      resources: [secrets]
  matchConditions:
  - name: is-the-operator
    expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:{{ include "opamp-operator.serviceAccount" . }}'
  validations:
  - expression: "object.?type.orValue('') != 'kubernetes.io/service-account-token'"
    reason: Forbidden
    message: the operator must not create or change Secrets with tokens of ServiceAccounts
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}-secrets
  labels: {{- include "opamp-operator.labels" . | nindent 4 }}
spec:
  policyName: {{ $name }}-secrets
  validationActions: [Deny]
---
# The API server stores an object with 9,995 levels of managedFields, but then fails each list that
# contains it, so no replica could start. The schemas of opamp.dev need fewer than 10 levels.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}-managed-fields
  labels: {{- include "opamp-operator.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
    - apiGroups: [opamp.dev]
      apiVersions: ["*"]
      operations: [CREATE, UPDATE]
      resources: ["*"]
  validations:
  # CEL has no recursion, so each level has its own loop.
  - expression: |-
      object.metadata.?managedFields.orValue([]).map(entry, entry.?fieldsV1.orValue({})).all(level0,
      {{- range $level := until 12 }}
        level{{ $level }}.map(key, level{{ $level }}[key]).all(level{{ add1 $level }},
      {{- end }}
        size(level12) == 0{{ repeat 13 ")" }}
    reason: Invalid
    message: metadata.managedFields has more than 12 levels; set it to [{}] to reset it
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}-managed-fields
  labels: {{- include "opamp-operator.labels" . | nindent 4 }}
spec:
  policyName: {{ $name }}-managed-fields
  validationActions: [Deny]
{{- if .Values.ui.enabled }}
---
# The live page has no login, and shows the agents of all served namespaces. A request to forward a port does not name
# the port, so this covers all ports of the operator's pods.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}-live-page
  labels: {{- include "opamp-operator.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ .Release.Namespace | quote }}}
    resourceRules:
    - apiGroups: [""]
      apiVersions: [v1]
      operations: [CONNECT]
      resources: [pods/portforward]
  matchConditions:
  - name: is-a-replica
    expression: request.name.startsWith('{{ printf "%s-" $name | trunc 58 }}')
  validations:
  {{- /* The API server's cost limits permit two checks in an expression, and 28 in a policy. '' means all namespaces. */}}
  {{- $namespaces := splitList "," (include "opamp-operator.namespaces" .) }}
  {{- range gt (len $namespaces) 25 | ternary (list "") $namespaces }}
  - expression: authorizer.group('opamp.dev').resource('agents').namespace('{{ . }}').check('list').allowed()
    reason: Forbidden
    message: the live page in this pod shows agents, so you need the right to list agents.opamp.dev in {{ if . }}namespace {{ . }}{{ else }}all namespaces{{ end }}
  {{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}-live-page
  labels: {{- include "opamp-operator.labels" . | nindent 4 }}
spec:
  policyName: {{ $name }}-live-page
  validationActions: [Deny]
{{- end }}
{{- end }}
