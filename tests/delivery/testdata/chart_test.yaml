# Unit tests of the chart. Each key of `expect` is "Kind/namespace/name path"; null means that there is no such thing.
- it: grants rights on Secrets only in named namespaces
  values: {watchNamespaces: [shop, shop, opamp-system]}
  expect:
    ClusterRole//opamp-operator-fleets: null
    Role/telemetry/opamp-operator-fleets: null
    RoleBinding/shop/opamp-operator-fleets subjects: [{kind: ServiceAccount, name: opamp-operator, namespace: opamp-system}]
    Deployment/opamp-system/opamp-operator spec.template.spec.containers.0.args.1: --namespaces=opamp-system,shop
    Namespace//opamp-system: null
- it: manages only its own namespace if the list is empty
  values: {watchNamespaces: []}
  expect:
    ClusterRole//opamp-operator-fleets: null
    Deployment/opamp-system/opamp-operator spec.template.spec.containers.0.args.1: --namespaces=opamp-system
- it: manages all namespaces with one value
  values: {watchAllNamespaces: true, rbac: {certManager: true}, server: {tls: {secretName: own}}, ui: {enabled: false}}
  expect:
    ClusterRoleBinding//opamp-operator-fleets roleRef.kind: ClusterRole
    ClusterRole//opamp-operator-cert-manager rules.0.resources: [certificaterequests]
    Role/telemetry/opamp-operator-fleets: null
    Deployment/opamp-system/opamp-operator spec.template.spec.containers.0.args: [run, --tls-secret=opamp-system/own, "--replica-listen=0.0.0.0:4323"]
- it: protects namespaces and definitions from deletion
  expect:
    Namespace//telemetry metadata.annotations: &keep
      helm.sh/resource-policy: keep
      argocd.argoproj.io/sync-options: Prune=false,Delete=false
      kustomize.toolkit.fluxcd.io/prune: disabled
    CustomResourceDefinition//agents.opamp.dev metadata.annotations: *keep
- it: keeps namespaces even if it does not keep definitions
  values: {crds: {keep: false}}
  expect:
    Namespace//telemetry metadata.annotations: *keep
    CustomResourceDefinition//agents.opamp.dev metadata.annotations: null
- it: runs without root and with a read-only file system
  expect:
    Deployment/opamp-system/opamp-operator spec.template.spec.securityContext.runAsNonRoot: true
    Deployment/opamp-system/opamp-operator spec.template.spec.containers.0.securityContext.readOnlyRootFilesystem: true
- it: turns numbers, switches, texts and lists into flags
  values:
    server: {tls: {secretName: own}}
    config: {max-message-size: 8388608, plaintext: false, proxy-protocol: true, log-format: json, trusted-proxies: [10.0.0.0/8, "::1"]}
  expect:
    Deployment/opamp-system/opamp-operator spec.template.spec.containers.0.args:
    - run
    - --namespaces=opamp-system,telemetry
    - --tls-secret=opamp-system/own
    - --ui-port=4322
    - --replica-listen=0.0.0.0:4323
    - --log-format=json
    - --max-message-size=8388608
    - --proxy-protocol
    - --trusted-proxies=10.0.0.0/8,::1
- it: uses another name in the certificate and in the admission policy
  values: {fullnameOverride: hub, server: {names: [opamp.example.com]}}
  expect:
    Deployment/opamp-system/hub spec.template.spec.containers.0.args.2: --server-names=hub.opamp-system,hub.opamp-system.svc,hub.opamp-system.svc.cluster.local,opamp.example.com
    ValidatingAdmissionPolicy//hub-secrets spec.matchConditions.0.expression: request.userInfo.username == 'system:serviceaccount:opamp-system:hub'
- it: serves the certificate of cert-manager
  values:
    server:
      names: [opamp.example.com, 192.0.2.7, "2001:db8::1"]
      tls: {certManager: {enabled: true, issuerRef: {name: public}, includeServiceNames: false}}
  expect:
    Certificate/opamp-system/opamp-operator spec.dnsNames: [opamp.example.com]
    Certificate/opamp-system/opamp-operator spec.ipAddresses: [192.0.2.7, "2001:db8::1"]
    Certificate/opamp-system/opamp-operator spec.secretName: opamp-operator-tls
    Deployment/opamp-system/opamp-operator spec.template.spec.containers.0.args.2: --tls-secret=opamp-system/opamp-operator-tls
- it: publishes only the port for agents, and keeps their addresses
  values: {service: {type: LoadBalancer, port: 443}, prometheus: {serviceMonitor: {enabled: true}}}
  expect:
    Service/opamp-system/opamp-operator spec.ports: [{name: opamp, port: 443, targetPort: opamp}]
    Service/opamp-system/opamp-operator spec.externalTrafficPolicy: Local
- it: opens only the port for agents, and the port between replicas for its own pods, if no client is named
  values: {customMessages: {enabled: true}, networkPolicy: {enabled: true, metricsFrom: []}}
  expect:
    NetworkPolicy/opamp-system/opamp-operator spec.ingress:
    - ports: [{port: opamp}]
    - ports: [{port: replicas}]
      from: [{podSelector: {matchLabels: {app.kubernetes.io/name: opamp-operator, app.kubernetes.io/instance: opamp-operator}}}]
- it: opens the port for custom messages only to named clients in the cluster
  values:
    fullnameOverride: hub
    customMessages: {enabled: true}
    service: {type: LoadBalancer}
    networkPolicy: {enabled: true, messagesFrom: [{ipBlock: {cidr: 10.0.0.0/8}}]}
  expect:
    Service/opamp-system/hub-messages spec.type: null
    Service/opamp-system/hub-messages spec.ports.0.targetPort: messages
    ClusterRole//hub-message-sender rules.0.resources: [agents/custommessages]
    NetworkPolicy/opamp-system/hub spec.ingress.3.from: [{ipBlock: {cidr: 10.0.0.0/8}}]
    Deployment/opamp-system/hub spec.template.spec.containers.0.args.2: --server-names=hub.opamp-system,hub.opamp-system.svc,hub.opamp-system.svc.cluster.local,hub-messages.opamp-system,hub-messages.opamp-system.svc,hub-messages.opamp-system.svc.cluster.local
    Deployment/opamp-system/hub spec.template.spec.containers.0.args.3: --messages-listen=0.0.0.0:4321
    Deployment/opamp-system/hub spec.template.spec.containers.0.env.2.name: POD_IP
- it: probes the configured endpoint from a pod that the Service does not select
  values: {config: {plaintext: true, path: /opamp}, service: {port: 80}}
  expect:
    Pod/opamp-system/opamp-operator-test spec.containers.0.args: [probe, "http://opamp-operator.opamp-system.svc:80/opamp"]
    Pod/opamp-system/opamp-operator-test metadata.labels: null
- it: limits alerts to its namespace, and links them to the runbook
  values: {prometheus: {rules: {enabled: true, runbookUrl: "https://example.com/runbook"}}}
  expect:
    PrometheusRule/opamp-system/opamp-operator spec.groups.0.rules.0.expr: absent(up{job="opamp-operator",namespace="opamp-system"} == 1)
    PrometheusRule/opamp-system/opamp-operator spec.groups.0.rules.0.annotations.runbook_url: https://example.com/runbook#opampoperatordown
- it: alerts about the fleets of all namespaces
  values: {prometheus: {rules: {enabled: true}}}
  expect:
    PrometheusRule/opamp-system/opamp-operator spec.groups.0.rules.3.expr: max by (namespace, fleet) (opamp_operator_rollout_step_age_seconds{job="opamp-operator"}) > 7200
- it: grants only Events in the namespaces of further pods
  values: {rbac: {podEventNamespaces: [shop]}}
  expect:
    Role/shop/opamp-operator-pod-events rules: [{apiGroups: [events.k8s.io], resources: [events], verbs: [create]}]
- it: does not evaluate templates in extra objects
  values: {extraObjects: [{apiVersion: v1, kind: ConfigMap, metadata: {name: extra}, data: {file: "{{ agent.uid }}"}}]}
  expect:
    ConfigMap//extra data.file: "{{ agent.uid }}"
- {it: refuses an unknown value, values: {watchNamespace: [shop]}, error: watchNamespace}
- {it: refuses an unknown nested value, values: {server: {tls: {secret: own}}}, error: secret}
- {it: refuses an unknown flag, values: {config: {max-agent: 1}}, error: "'max-agent'"}
- {it: refuses a flag that another value sets, values: {config: {namespaces: shop}}, error: namespaces}
- {it: refuses an empty namespace, values: {watchNamespaces: [""]}, error: watchNamespaces}
- {it: refuses a certificate without an issuer, values: {server: {tls: {certManager: {enabled: true}}}}, error: issuerRef.name}
- {it: refuses a route without a host name, values: {tlsRoute: {enabled: true, parentRefs: [{name: public}]}}, error: server.names}
