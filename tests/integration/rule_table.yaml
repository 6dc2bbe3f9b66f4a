# What the resources accept and refuse: base objects, each with changes (JSON
# merge patches). A case has exactly one of
#   rule:    a CEL rule refuses it with this message,
#   schema:  a type, limit or format refuses it; the API server says this,
# or neither: the object is accepted. Unit tests run what CEL decides, the tests
# against a real API server run everything.
- base:
    apiVersion: opamp.dev/v1alpha1
    kind: AgentFleet
    metadata: {name: edge, namespace: default}
    spec:
      selector: {matchAttributes: {service.name: otelcol}}
  cases:
  - case: the base
    change: {}
  - case: custom capabilities
    change:
      spec:
        customCapabilities:
        - {capability: com.example.pause}
        - capability: com.example.pause/v2
          sink: {url: "https://a.b.svc", headers: [{name: Authorization, valueFrom: {secretKeyRef: {name: a, key: b}}}]}
  - case: a custom capability without a domain
    change: {spec: {customCapabilities: [{capability: nodots}]}}
    rule: "capability: must be a reverse domain name such as com.example.pause or com.example.pause/v2"
  - case: a sink with a user
    change: {spec: {customCapabilities: [{capability: a.b, sink: {url: "http://a.b.svc@example.com"}}]}}
    rule: "url: must be an http or https URL such as http://discovery.telemetry.svc/events, without user or fragment"
  - case: a secret for a sink without TLS
    change:
      spec:
        customCapabilities:
        - capability: a.b
          sink: {url: "http://a.b.svc", headers: [{name: Authorization, valueFrom: {secretKeyRef: {name: a, key: b}}}]}
    rule: "sink: caFrom and headers from Secrets require an https URL"
  - case: everything that a fleet can say
    change:
      spec:
        selector:
          matchAttributes: {deployment.environment: prod}
          matchExpressions:
          - {key: os.type, operator: In, values: [linux, windows]}
          - {key: os.type, operator: NotIn, values: [aix]}
          - {key: host.name, operator: Exists}
          - {key: gpu.vendor, operator: DoesNotExist}
        priority: -1000000
        remoteConfigs:
        - name: base
        - {name: gpu, selector: {matchAttributes: {gpu.vendor: nvidia}}}
        revisionHistoryLimit: 0
        connectionSettings: {name: edge}
        enrollment:
          approval: Manual
          methods: [ClientCertificate, EnrollmentToken, ServiceAccount, Basic, Anonymous]
          serviceAccounts: [{namespace: shop, name: collector}, {namespace: store, name: collector}]
          clientCAs: [{secretRef: {name: corp-ca}}]
          gateways: [{identity: "serviceaccount:edge/gw"}]
          certificates: {issuer: CertManager, issuerRef: {name: corp, kind: ClusterIssuer}, duration: 24h, renewBefore: 8h}
        effectiveConfig: Stored
        retention: {disconnectedFor: 1h30m}
  - case: all kinds of steps
    change: {spec: {rollout: {steps: [{selector: {}, soak: 1h}, {agents: 5, soak: Manual}, {agents: 100%}]}}}
  - case: a pinned and paused fleet
    change: {spec: {revision: 3f9a1c2b07, rollout: {paused: true, progressDeadline: 10s, maxFailures: 0, failurePolicy: Pause}}}
  - case: a last step for 100 agents
    change: {spec: {rollout: {steps: [{agents: 100}]}}}
    rule: "steps: the last step must have agents: 100%"
  - case: a selector in the second step
    change: {spec: {rollout: {steps: [{agents: 1}, {selector: {}}, {agents: 100%}]}}}
    rule: "steps: only the first step may have a selector; use several fleets for several rings"
  - case: a step without agents
    change: {spec: {rollout: {steps: [{soak: 1m}, {agents: 100%}]}}}
    rule: "steps: a step must have either agents or selector"
  - case: a step for no agent
    change: {spec: {rollout: {steps: [{agents: 0}, {agents: 100%}]}}}
    schema: "should be greater than or equal to 1"
  - case: more failures than agents
    change: {spec: {rollout: {maxFailures: 101%}}}
    schema: "should match"
  - case: a short soak
    change: {spec: {rollout: {steps: [{agents: 100%, soak: 9s}]}}}
    rule: "soak: must be Manual, or at least 10s in hours, minutes and seconds such as 1h30m"
  - case: a soak in days
    change: {spec: {rollout: {steps: [{agents: 100%, soak: 1d}]}}}
    rule: "soak: must be Manual, or at least 10s in hours, minutes and seconds such as 1h30m"
  - case: a short progress deadline
    change: {spec: {rollout: {progressDeadline: 9s}}}
    rule: "progressDeadline: must be at least 10s, in hours, minutes and seconds such as 1h30m"
  - case: a query with both bounds, and no check of counters
    change: {spec: {rollout: {dataCheck: Disabled, queries: [{name: up, query: up, min: "-1", max: "0.5"}]}}}
  - case: a query without a bound
    change: {spec: {rollout: {queries: [{name: up, query: up}]}}}
    rule: "queries: a query must have min, max or both"
  - case: a query with a short delay
    change: {spec: {rollout: {queries: [{name: up, query: up, min: "1", delay: 9s}]}}}
    rule: "delay: must be at least 10s, in hours, minutes and seconds such as 1h30m"
  - case: a revision that is not a hash
    change: {spec: {revision: previous}}
    rule: "revision: must be the first 10 hex digits of a hash in status.revisions"
  - case: a selector for all agents
    change: {spec: {selector: {matchAttributes: null}}}
  - case: a name of 63 characters
    change: {metadata: {name: f23456789012345678901234567890123456789012345678901234567890123}}
  - case: a name of 64 characters
    change: {metadata: {name: f234567890123456789012345678901234567890123456789012345678901234}}
    rule: "metadata.name: must have at most 63 characters, because it becomes a label value"
  - case: no selector
    change: {spec: {selector: null}}
    schema: "spec.selector: Required value"
  - case: an attribute without a name
    change: {spec: {selector: {matchAttributes: {"": x}}}}
    rule: "matchAttributes: an attribute's name must not be empty"
  - case: In without values
    change: {spec: {selector: {matchExpressions: [{key: os.type, operator: In}]}}}
    rule: "values: the operators In and NotIn need at least one value"
  - case: NotIn with an empty list of values
    change: {spec: {selector: {matchExpressions: [{key: os.type, operator: NotIn, values: []}]}}}
    rule: "values: the operators In and NotIn need at least one value"
  - case: Exists with values
    change: {spec: {selector: {matchExpressions: [{key: os.type, operator: Exists, values: [linux]}]}}}
    rule: "values: must be absent with the operators Exists and DoesNotExist"
  - case: DoesNotExist with values
    change: {spec: {selector: {matchExpressions: [{key: os.type, operator: DoesNotExist, values: [linux]}]}}}
    rule: "values: must be absent with the operators Exists and DoesNotExist"
  - case: a selector of one RemoteConfig is held to the same rules
    change: {spec: {remoteConfigs: [{name: base, selector: {matchExpressions: [{key: os.type, operator: In}]}}]}}
    rule: "values: the operators In and NotIn need at least one value"
  - case: an operator that there is not
    change: {spec: {selector: {matchExpressions: [{key: os.type, operator: Like, values: [linux]}]}}}
    schema: 'Unsupported value: "Like"'
  - case: an expression without a key
    change: {spec: {selector: {matchExpressions: [{key: "", operator: Exists}]}}}
    schema: "should be at least 1 chars long"
  - case: a priority out of range
    change: {spec: {priority: 1000001}}
    schema: "should be less than or equal to 1000000"
  - case: a history out of range
    change: {spec: {revisionHistoryLimit: 101}}
    schema: "should be less than or equal to 100"
  - case: one RemoteConfig twice
    change: {spec: {remoteConfigs: [{name: base}, {name: base}]}}
    schema: "spec.remoteConfigs[1]: Duplicate value"
  - case: a RemoteConfig by a name that none can have
    change: {spec: {remoteConfigs: [{name: Base}]}}
    rule: "name: must be a RemoteConfig's name of lower case letters, digits, '-' and '.'"
  - case: a method that there is not
    change: {spec: {enrollment: {methods: [Password]}}}
    schema: 'Unsupported value: "Password"'
  - case: ConnectionSettings by a name that none can have
    change: {spec: {connectionSettings: {name: Edge}}}
    rule: "name: must be an object's name of lower case letters, digits, '-' and '.'"
  - case: a client CA by a name that no Secret can have
    change: {spec: {enrollment: {clientCAs: [{secretRef: {name: Corp_CA}}]}}}
    rule: "name: must be an object's name of lower case letters, digits, '-' and '.'"
  - case: a ServiceAccount by a name that none can have
    change: {spec: {enrollment: {serviceAccounts: [{namespace: shop, name: A}]}}}
    rule: "name: must be an object's name of lower case letters, digits, '-' and '.'"
  - case: a ServiceAccount of a namespace that there cannot be
    change: {spec: {enrollment: {serviceAccounts: [{namespace: a.b, name: a}]}}}
    rule: "namespace: must be a namespace's name of lower case letters, digits and '-'"
  - case: a ServiceAccount twice
    change: {spec: {enrollment: {serviceAccounts: [{namespace: shop, name: a}, {namespace: shop, name: a}]}}}
    schema: "Duplicate value"
  - case: a gateway that is no identity
    change: {spec: {enrollment: {gateways: [{identity: gw}]}}}
    rule: "identity: must be an identity as status.connection.identity shows it, such as serviceaccount:edge/gateway"
  - case: anonymous as a gateway
    change: {spec: {enrollment: {gateways: [{identity: anonymous}]}}}
    rule: "identity: must be an identity as status.connection.identity shows it, such as serviceaccount:edge/gateway"
  - case: cert-manager without an issuer
    change: {spec: {enrollment: {certificates: {issuer: CertManager}}}}
    rule: "issuerRef: must be set if issuer is CertManager, and only then"
  - case: an issuer of cert-manager without cert-manager
    change: {spec: {enrollment: {certificates: {issuerRef: {name: corp}}}}}
    rule: "issuerRef: must be set if issuer is CertManager, and only then"
  - case: certificates that count for too short
    change: {spec: {enrollment: {certificates: {duration: 59s, renewBefore: 10s}}}}
    rule: "duration: must be at least 1m, so that there is time to renew"
  - case: certificates for more than 90 days
    change: {spec: {enrollment: {certificates: {duration: 2160h1s}}}}
    rule: "duration: must be at most 2160h (90 days); the operator renews certificates by itself"
  - case: certificates for a time that is none
    change: {spec: {enrollment: {certificates: {duration: 7d}}}}
    rule: "duration: must be hours, minutes and seconds such as 168h or 1h30m"
  - case: renewal at once
    change: {spec: {enrollment: {certificates: {duration: 1h, renewBefore: 1h}}}}
    rule: "renewBefore: must be shorter than duration; the default is 56h"
  - case: a duration shorter than the renewal by default
    change: {spec: {enrollment: {certificates: {duration: 56h}}}}
    rule: "renewBefore: must be shorter than duration; the default is 56h"
  - case: renewal too late
    change: {spec: {enrollment: {certificates: {duration: 1h, renewBefore: 9s}}}}
    rule: "renewBefore: must be at least 10s"
  - case: renewal at a time that is none
    change: {spec: {enrollment: {certificates: {renewBefore: soon}}}}
    rule: "renewBefore: must be hours, minutes and seconds such as 56h or 1h30m"
  - case: a method twice
    change: {spec: {enrollment: {methods: [Anonymous, Anonymous]}}}
    schema: "Duplicate value"
  - case: null means absent
    change: {spec: {effectiveConfig: null, enrollment: null, retention: null, remoteConfigs: [{name: base, selector: null}]}}
  - case: retention for ever
    change: {spec: {retention: {disconnectedFor: Never}}}
  - case: the shortest retention
    change: {spec: {retention: {disconnectedFor: 10s}}}
  - case: retention in a unit that there is not
    change: {spec: {retention: {disconnectedFor: 1d}}}
    rule: "disconnectedFor: must be Never, or hours, minutes and seconds such as 24h or 1h30m"
  - case: retention in a wrong order
    change: {spec: {retention: {disconnectedFor: 30m1h}}}
    rule: "disconnectedFor: must be Never, or hours, minutes and seconds such as 24h or 1h30m"
  - case: retention without a unit
    change: {spec: {retention: {disconnectedFor: "24"}}}
    rule: "disconnectedFor: must be Never, or hours, minutes and seconds such as 24h or 1h30m"
  - case: retention too short
    change: {spec: {retention: {disconnectedFor: 9s}}}
    rule: "disconnectedFor: must be at least 10s, so that an agent that reconnects finds its object"

- base:
    apiVersion: opamp.dev/v1alpha1
    kind: RemoteConfig
    metadata: {name: base, namespace: default}
    spec:
      files:
      - {name: collector.yaml, body: "receivers: {}"}
  cases:
  - case: the base
    change: {}
  - case: everything that a RemoteConfig can say
    change:
      spec:
        template: Jinja
        format: OpenTelemetryCollector
        files:
        - {name: collector.yaml, contentType: text/yaml, body: ""}
        - {name: conf.d/rules.yaml, contentType: text/yaml; charset=utf-8, bodyFrom: {configMapKeyRef: {name: rules, key: rules.yaml}}}
        - {name: ..hidden, bodyFrom: {secretKeyRef: {name: exporter.keys, key: exporter_keys}}}
        values:
        - {name: token, valueFrom: {secretKeyRef: {name: backend, key: token}}}
        - {name: _region2, valueFrom: {configMapKeyRef: {name: backend, key: region}}}
  - case: no file
    change: {spec: {files: []}}
    schema: "spec.files: Invalid value"
  - case: the empty name for an only file
    change: {spec: {files: [{name: "", body: x}]}}
  - case: the empty name beside another file
    change: {spec: {files: [{name: "", body: x}, {name: b, body: x}]}}
    rule: "files: a name may be empty only if there is one file; give each file a name"
  - case: one name twice
    change: {spec: {files: [{name: a, body: x}, {name: a, body: y}]}}
    schema: "spec.files[1]: Duplicate value"
  - case: neither body nor bodyFrom
    change: {spec: {files: [{name: a}]}}
    rule: "a file needs exactly one of body and bodyFrom"
  - case: body and bodyFrom
    change: {spec: {files: [{name: a, body: x, bodyFrom: {configMapKeyRef: {name: rules, key: a}}}]}}
    rule: "a file needs exactly one of body and bodyFrom"
  - case: bodyFrom nothing
    change: {spec: {files: [{name: a, bodyFrom: {}}]}}
    rule: "exactly one of configMapKeyRef and secretKeyRef must be set"
  - case: bodyFrom two places
    change: {spec: {files: [{name: a, bodyFrom: {configMapKeyRef: {name: rules, key: a}, secretKeyRef: {name: rules, key: a}}}]}}
    rule: "exactly one of configMapKeyRef and secretKeyRef must be set"
  - case: a reference by a name that none can have
    change: {spec: {files: [{name: a, bodyFrom: {configMapKeyRef: {name: My_Rules, key: a}}}]}}
    rule: "name: must be an object's name of lower case letters, digits, '-' and '.'"
  - case: a key that no data can have
    change: {spec: {files: [{name: a, bodyFrom: {secretKeyRef: {name: rules, key: a/b}}}]}}
    rule: "key: must be a data key of letters, digits, '-', '_' and '.'"
  - case: a file name with a control character
    change: {spec: {files: [{name: "a\nb", body: x}]}}
    rule: "name: control characters are not allowed in a file's name"
  - case: a file name with NUL
    change: {spec: {files: [{name: "a\0", body: x}]}}
    rule: "name: control characters are not allowed in a file's name"
  - case: a file name that leads elsewhere
    change: {spec: {files: [{name: ../collector.yaml, body: x}]}}
    rule: "name: .. is not allowed as a part of a file's name"
  - case: a file name that leads elsewhere on Windows
    change: {spec: {files: [{name: 'conf\..\..\collector.yaml', body: x}]}}
    rule: "name: .. is not allowed as a part of a file's name"
  - case: a content type that is none
    change: {spec: {files: [{name: a, contentType: yaml, body: x}]}}
    rule: "contentType: must be a MIME type such as text/yaml or text/yaml; charset=utf-8"
  - case: values without a template
    change: {spec: {values: [{name: token, valueFrom: {secretKeyRef: {name: backend, key: token}}}]}}
    rule: "values: require a template; set template to Jinja"
  - case: a value from two places
    change: {spec: {template: Jinja, values: [{name: a, valueFrom: {configMapKeyRef: {name: b, key: a}, secretKeyRef: {name: b, key: a}}}]}}
    rule: "exactly one of configMapKeyRef and secretKeyRef must be set"
  - case: a value by a name that templates cannot use
    change: {spec: {template: Jinja, values: [{name: api-key, valueFrom: {secretKeyRef: {name: backend, key: token}}}]}}
    rule: "name: must consist of letters, digits and '_', and not begin with a digit"
  - case: two values of one name
    change: {spec: {template: Jinja, values: [{name: a, valueFrom: {secretKeyRef: {name: b, key: a}}}, {name: a, valueFrom: {secretKeyRef: {name: b, key: b}}}]}}
    schema: "spec.values[1]: Duplicate value"
  - case: a template language that there is not
    change: {spec: {template: Go}}
    schema: 'Unsupported value: "Go"'
  - case: a format that there is not
    change: {spec: {format: Toml}}
    schema: 'Unsupported value: "Toml"'

- base:
    apiVersion: opamp.dev/v1alpha1
    kind: ConnectionSettings
    metadata: {name: edge, namespace: default}
    spec:
      opamp: {endpoint: "wss://opamp.example.com:4320/v1/opamp"}
  cases:
  - case: the base
    change: {}
  - case: everything that ConnectionSettings can say
    change:
      spec:
        opamp:
          headers:
          - {name: Authorization, valueFrom: {secretKeyRef: {name: edge-token, key: header}}}
          - {name: X-Tenant, value: "shop; a=b"}
          certificate: {source: Secret, secretRef: {name: edge-tls}}
          tls:
            caFrom: {configMapKeyRef: {name: opamp-ca, key: ca.crt}}
            systemCAs: Trusted
            minVersion: "1.2"
            maxVersion: "1.3"
            cipherSuites: [TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256]
            insecureSkipVerify: false
          proxy: {url: "https://proxy.example.com:8443", connectHeaders: [{name: Proxy-Authorization, valueFrom: {secretKeyRef: {name: proxy, key: header}}}]}
          heartbeatInterval: 1m30s
  - case: a proxy without a scheme
    change: {spec: {opamp: {proxy: {url: "127.0.0.1:8443"}}}}
  - case: no heartbeats
    change: {spec: {opamp: {heartbeatInterval: 0s}}}
  - case: no section
    change: {spec: {opamp: null}}
    rule: "set at least one of opamp, ownMetrics, ownTraces, ownLogs and otherConnections"
  - case: only destinations
    change: {spec: {opamp: null, ownLogs: {endpoint: "http://h/v1/logs"}, otherConnections: [{name: kafka, endpoint: "h:9092", otherSettings: {topic: logs}}]}}
  - case: own telemetry without a scheme
    change: {spec: {ownMetrics: {endpoint: "collector:4317"}}}
    rule: "endpoint: must be an https or http URL with a path such as https://otlp.example.com:4318/v1/metrics, without user or fragment"
  - case: own telemetry without a path
    change: {spec: {ownTraces: {endpoint: "https://collector:4318"}}}
    rule: "endpoint: must be an https or http URL with a path such as https://otlp.example.com:4318/v1/metrics, without user or fragment"
  - case: two destinations with one name
    change: {spec: {otherConnections: [{name: kafka}, {name: kafka}]}}
    schema: "Duplicate value"
  - case: an issued certificate for OpAMP and a destination
    change: {spec: {opamp: {certificate: {source: Issued}}, ownLogs: {endpoint: "https://h/v1/logs", certificate: {source: Issued}}}}
  - case: an issued certificate only for a destination
    change: {spec: {otherConnections: [{name: kafka, certificate: {source: Issued}}]}}
    rule: "a destination can use the certificate source Issued only if opamp uses it, too"
  - case: no endpoint
    change: {spec: {opamp: {endpoint: ""}}}
    schema: "should be at least 1 chars long"
  - case: an endpoint of another scheme
    change: {spec: {opamp: {endpoint: "ftp://h"}}}
    rule: "endpoint: must be a ws, wss, http or https URL such as wss://opamp.example.com:4320/v1/opamp, without user or fragment"
  - case: an endpoint without a scheme
    change: {spec: {opamp: {endpoint: "host:4320"}}}
    rule: "endpoint: must be a ws, wss, http or https URL such as wss://opamp.example.com:4320/v1/opamp, without user or fragment"
  - case: an endpoint with a password
    change: {spec: {opamp: {endpoint: "wss://me:secret@host/v1/opamp"}}}
    rule: "endpoint: must be a ws, wss, http or https URL such as wss://opamp.example.com:4320/v1/opamp, without user or fragment"
  - case: a header without a value
    change: {spec: {opamp: {headers: [{name: A}]}}}
    rule: "a header needs exactly one of value and valueFrom"
  - case: a header with two values
    change: {spec: {opamp: {headers: [{name: A, value: x, valueFrom: {secretKeyRef: {name: a, key: b}}}]}}}
    rule: "a header needs exactly one of value and valueFrom"
  - case: a header's name that is none
    change: {spec: {opamp: {headers: [{name: "A: B", value: x}]}}}
    rule: "name: must be the name of an HTTP header"
  - case: a header that holds another
    change: {spec: {opamp: {headers: [{name: A, value: "x\r\nB: y"}]}}}
    rule: "value: control characters are not allowed in a header"
  - case: a certificate from no Secret
    change: {spec: {opamp: {certificate: {source: Secret}}}}
    rule: "secretRef: must be set if source is Secret, and only then"
  - case: an issued certificate from a Secret
    change: {spec: {opamp: {certificate: {source: Issued, secretRef: {name: a}}}}}
    rule: "secretRef: must be set if source is Secret, and only then"
  - case: CAs from nowhere
    change: {spec: {opamp: {tls: {caFrom: {}}}}}
    rule: "caFrom: exactly one of configMapKeyRef and secretKeyRef must be set"
  - case: a version of TLS that is too old
    change: {spec: {opamp: {tls: {minVersion: "1.1"}}}}
    schema: 'Unsupported value: "1.1"'
  - case: a proxy with a password
    change: {spec: {opamp: {proxy: {url: "http://me:secret@proxy:8443"}}}}
    rule: "url: must be host and port or a URL such as https://proxy.example.com:8443, without user, path or fragment"
  - case: heartbeats at no time
    change: {spec: {opamp: {heartbeatInterval: often}}}
    rule: "heartbeatInterval: must be hours, minutes and seconds such as 30s or 1m30s"
  - case: heartbeats too seldom
    change: {spec: {opamp: {heartbeatInterval: 25h}}}
    rule: "heartbeatInterval: must be at most 24h"

- base:
    apiVersion: opamp.dev/v1alpha1
    kind: Agent
    metadata: {name: 0190f2a4-7c1e-7b3d-9f6a-2d8c4e5b6a71, namespace: default}
    spec: {}
  cases:
  - case: the base
    change: {}
  - case: an approval
    change: {spec: {access: Approved}}
  - case: an access that there is not
    change: {spec: {access: Allowed}}
    schema: 'Unsupported value: "Allowed"'
  - case: a wish to be offered again
    change: {spec: {reoffer: {requestedAt: "2026-11-29T12:00:00Z"}}}
  - case: a wish without a time
    change: {spec: {reoffer: {}}}
    schema: "spec.reoffer.requestedAt: Required value"
  - case: a wish whose time is none
    change: {spec: {reoffer: {requestedAt: now}}}
    schema: "spec.reoffer.requestedAt"
  - case: commands
    change: {spec: {restart: {requestedAt: "2026-11-29T12:00:00Z", spreadOver: 1h30m}}}
  - case: a restart spread over days
    change: {spec: {restart: {requestedAt: "2026-11-29T12:00:00Z", spreadOver: 2d}}}
    rule: "spreadOver: must be hours, minutes and seconds such as 10m or 1h30m"
  - case: a restart at the end of time
    change: {spec: {restart: {requestedAt: "9999-12-31T23:59:59Z"}}}
    rule: "requestedAt: must be before the year 9999"
  - case: a reoffer at the end of time
    change: {spec: {reoffer: {requestedAt: "9999-12-31T23:59:59Z"}}}
    rule: "requestedAt: must be before the year 9999"
  - case: a name that is no UUID
    change: {metadata: {name: my-agent}}
    rule: "metadata.name: the name of an Agent must be its instance_uid, a UUID in lower case; the operator creates Agents when they first report"
- base:
    apiVersion: opamp.dev/v1alpha1
    kind: AgentPackage
    metadata: {name: otelcol, namespace: default}
    spec:
      version: 0.150.0
      artifacts:
      - url: &url https://example.com/otelcol.tar.gz
        sha256: &sha256 abababababababababababababababababababababababababababababababab
  cases:
  - case: an addon with the empty name
    change: {spec: {packageName: "", type: Addon}}
  - case: a short hash
    change: {spec: {artifacts: [{url: *url, sha256: abab}]}}
    rule: "sha256: must be 64 hex digits, as sha256sum prints them"
  - case: a URL with a password
    change: {spec: {artifacts: [{url: "https://user:password@example.com/otelcol", sha256: *sha256}]}}
    rule: "url: must be the http or https URL of a file, without user or fragment"
  - case: two signatures
    change: {spec: {artifacts: [{url: *url, sha256: *sha256, signature: AP8=, signatureFrom: {configMapKeyRef: {name: a, key: b}}}]}}
    rule: "an artifact can have only one of signature and signatureFrom"
