# For fleets with `enrollment.certificates.issuer: CertManager`: the operator creates
# CertificateRequests in the namespace of the fleet, and deletes each one when it has the answer.
- apiGroups: [cert-manager.io]
  resources: [certificaterequests]
  verbs: [get, create, delete]
