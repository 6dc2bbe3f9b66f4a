---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: agentfleets.opamp.dev
spec:
  group: opamp.dev
  names:
    categories:
    - opamp
    kind: AgentFleet
    plural: agentfleets
    shortNames:
    - fleet
    - fleets
    singular: agentfleet
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - description: Whether the connected members run the configuration in the spec.
      jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - description: The last revision whose rollout was completed.
      jsonPath: .status.currentRevision
      name: Revision
      type: string
    - description: The revision to which members are updated.
      jsonPath: .status.updateRevision
      name: Update
      type: string
    - description: The step of the rollout.
      jsonPath: .status.rollout.step
      name: Step
      type: integer
    - description: The number of steps.
      jsonPath: .status.rollout.steps
      name: Of
      type: integer
    - description: Agents that belong to the fleet.
      jsonPath: .status.agents.matched
      name: Agents
      type: integer
    - description: Members that are connected.
      jsonPath: .status.agents.connected
      name: Connected
      type: integer
    - description: Connected members that report that they are healthy.
      jsonPath: .status.agents.healthy
      name: Healthy
      type: integer
    - description: Members that have applied the configuration of their revision.
      jsonPath: .status.agents.upToDate
      name: Up-To-Date
      type: integer
    - description: Members that failed to apply it, or for which a template failed.
      jsonPath: .status.agents.failed
      name: Failed
      type: integer
    - description: Time since the fleet was created.
      jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    - description: Why the fleet is ready or not.
      jsonPath: .status.conditions[?(@.type=="Ready")].reason
      name: Reason
      priority: 1
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: |-
          A group of telemetry agents that are configured together.

          An AgentFleet is to agents what a Deployment is to pods: it selects agents
          by the attributes that they report, offers them configuration, and reports
          the result. Each change creates a revision. The operator validates a
          revision as a whole before it offers it to any agent; while a newer one is
          invalid, agents still get the last valid one. If a fleet is deleted, its
          agents stay connected and keep their configuration. The name of a fleet has
          at most 63 characters.
        properties:
          spec:
            description: The desired state of the fleet.
            properties:
              connectionSettings:
                description: |-
                  The ConnectionSettings of this namespace that the members get: the
                  endpoint, credentials and TLS settings of their connection. If they do
                  not exist, the fleet is `Reconciling, ConnectionSettingsNotFound`. If
                  this field is absent, members keep their connection settings.
                properties:
                  name:
                    description: |-
                      The name of ConnectionSettings in this namespace, of 1 to 253
                      characters.
                    maxLength: 253
                    minLength: 1
                    type: string
                    x-kubernetes-validations:
                    - message: "name: must be an object's name of lower case letters, digits, '-' and '.'"
                      rule: self.matches('^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$')
                required:
                - name
                type: object
              customCapabilities:
                description: |-
                  The custom capabilities that the operator announces to members, at most
                  16. It carries custom messages only for these. A change takes effect at
                  once and creates no revision.
                items:
                  description: A custom capability, and the receiver of its messages.
                  properties:
                    capability:
                      description: |-
                        The name of the capability: a reverse domain name with an optional
                        version, such as `com.example.pause/v2`. At most 128 characters.
                      maxLength: 128
                      minLength: 1
                      type: string
                      x-kubernetes-validations:
                      - message: "capability: must be a reverse domain name such as com.example.pause or com.example.pause/v2"
                        rule: self.matches('^[A-Za-z0-9_-]+([.][A-Za-z0-9_-]+)+(/[A-Za-z0-9._-]+)?$')
                    sink:
                      description: |-
                        The HTTP server that gets the messages of members as CloudEvents. If a
                        delivery fails, the fleet gets the event `SinkFailed`. If this field is
                        absent, the operator ignores the messages of members, but clients can
                        still send messages to them.
                      properties:
                        caFrom:
                          description: |-
                            The CA certificates that verify the sink, in PEM format, at most
                            256 KiB.
                            Default: those of the operator's system; its image contains none.
                          properties:
                            configMapKeyRef:
                              description: A key of a ConfigMap in this namespace.
                              properties:
                                key:
                                  description: The key in the object's data, of 1 to 253 characters.
                                  maxLength: 253
                                  minLength: 1
                                  type: string
                                  x-kubernetes-validations:
                                  - message: "key: must be a data key of letters, digits, '-', '_' and '.'"
                                    rule: self.matches('^[A-Za-z0-9._-]+$')
                                name:
                                  description: The name of the object, of 1 to 253 characters.
                                  maxLength: 253
                                  minLength: 1
                                  type: string
                                  x-kubernetes-validations:
                                  - message: "name: must be an object's name of lower case letters, digits, '-' and '.'"
                                    rule: self.matches('^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$')
                              required:
                              - key
                              - name
                              type: object
                            secretKeyRef:
                              description: A key of a Secret in this namespace.
                              properties:
                                key:
                                  description: The key in the object's data, of 1 to 253 characters.
                                  maxLength: 253
                                  minLength: 1
                                  type: string
                                  x-kubernetes-validations:
                                  - message: "key: must be a data key of letters, digits, '-', '_' and '.'"
                                    rule: self.matches('^[A-Za-z0-9._-]+$')
                                name:
                                  description: The name of the object, of 1 to 253 characters.
                                  maxLength: 253
                                  minLength: 1
                                  type: string
                                  x-kubernetes-validations:
                                  - message: "name: must be an object's name of lower case letters, digits, '-' and '.'"
                                    rule: self.matches('^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$')
                              required:
                              - key
                              - name
                              type: object
                          type: object
                          x-kubernetes-validations:
                          - message: "caFrom: exactly one of configMapKeyRef and secretKeyRef must be set"
                            rule: has(self.configMapKeyRef) != has(self.secretKeyRef)
                        headers:
                          description: |-
                            Additional headers of each request, at most 8. The sink gets them, not
                            the agents. The operator reads changed values within 30 seconds.
                            A value from a Secret may have at most 8 KiB.
                          items:
                            description: An HTTP header.
                            properties:
                              name:
                                description: The name of the header, of 1 to 128 characters.
                                maxLength: 128
                                minLength: 1
                                type: string
                                x-kubernetes-validations:
                                - message: "name: must be the name of an HTTP header"
                                  rule: self.matches('^[A-Za-z0-9!#$%&*+.^_|~-]+$')
                              value:
                                description: |-
                                  The value, of at most 8192 characters. Do not use this field for
                                  secrets.
                                  Exactly one of `value` and `valueFrom` is set.
                                maxLength: 8192
                                type: string
                                x-kubernetes-validations:
                                - message: "value: control characters are not allowed in a header"
                                  rule: "!self.matches('[[:cntrl:]]')"
                              valueFrom:
                                description: |-
                                  The key of a Secret that contains the value. Agents get it unchanged:
                                  for `Authorization`, the key must contain `Bearer ` and the token. When
                                  the value changes, agents are offered the new one at once.
                                  Exactly one of `value` and `valueFrom` is set.
                                properties:
                                  secretKeyRef:
                                    description: A key of a Secret in this namespace.
                                    properties:
                                      key:
                                        description: The key in the object's data, of 1 to 253 characters.
                                        maxLength: 253
                                        minLength: 1
                                        type: string
                                        x-kubernetes-validations:
                                        - message: "key: must be a data key of letters, digits, '-', '_' and '.'"
                                          rule: self.matches('^[A-Za-z0-9._-]+$')
                                      name:
                                        description: The name of the object, of 1 to 253 characters.
                                        maxLength: 253
                                        minLength: 1
                                        type: string
                                        x-kubernetes-validations:
                                        - message: "name: must be an object's name of lower case letters, digits, '-' and '.'"
                                          rule: self.matches('^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$')
                                    required:
                                    - key
                                    - name
                                    type: object
                                required:
                                - secretKeyRef
                                type: object
                            required:
                            - name
                            type: object
                            x-kubernetes-validations:
                            - message: a header needs exactly one of value and valueFrom
                              rule: has(self.value) != has(self.valueFrom)
                          maxItems: 8
                          type: array
                          x-kubernetes-list-type: atomic
                        url:
                          description: |-
                            The `http` or `https` URL, of at most 2048 characters. The operator's
                            flag `--sink-hosts` must allow the host. By default, it allows none.
                          maxLength: 2048
                          minLength: 1
                          type: string
                          x-kubernetes-validations:
                          - message: "url: must be an http or https URL such as http://discovery.telemetry.svc/events, without user or fragment"
                            rule: self.matches('^https?://[^/?#@[:space:]]+(/[^#[:space:]]*)?$')
                      required:
                      - url
                      type: object
                      x-kubernetes-validations:
                      - message: "sink: caFrom and headers from Secrets require an https URL"
                        rule: >-
                          self.url.startsWith('https://') || (!has(self.caFrom) && (!has(self.headers) ||
                          self.headers.all(header, !has(header.valueFrom))))
                  required:
                  - capability
                  type: object
                maxItems: 16
                type: array
                x-kubernetes-list-map-keys:
                - capability
                x-kubernetes-list-type: map
              effectiveConfig:
                description: |-
                  How much of each member's effective configuration the operator keeps.
                  This is the configuration that the agent reports as running.

                  Possible values:
                  - `None`: nothing.
                  - `Hash`: the hash and size, in the status of the Agent.
                  - `Stored`: also the text, in a Secret of type
                    `opamp.dev/effective-config` that the status of the Agent names. The
                    operator removes secrets from the text: values from Secrets of this
                    fleet, values of keys such as password or token, private keys, and
                    credentials in URLs. It never changes keys. Agents with the same
                    configuration share a Secret. Texts of more than 256 KiB are not
                    stored, nor are more than 100 Secrets per fleet;
                    `status.effectiveConfig.notStored` of the Agent gives the reason. A
                    Secret that no Agent names is deleted after 10 minutes.

                  Default: `Hash`.
                enum:
                - None
                - Hash
                - Stored
                type: string
              enrollment:
                description: |-
                  Decides which agents may join the fleet, and with which credentials.
                  Agents without credentials can join only if the fleet allows it.
                properties:
                  approval:
                    description: |-
                      Whether a new agent needs a user's approval.

                      Possible values:
                      - `Automatic`: a valid credential is sufficient.
                      - `Manual`: the agent stays pending, `Accepted=False, PendingApproval`,
                        and gets no offers until its `spec.access` is `Approved`.

                      Default: `Automatic`.
                    enum:
                    - Automatic
                    - Manual
                    type: string
                  certificates:
                    description: |-
                      How certificates are issued to members whose ConnectionSettings contain
                      `certificate: {source: Issued}`.
                    properties:
                      duration:
                        description: |-
                          How long a certificate is valid, in hours, minutes and seconds; from
                          `1m` to `2160h`, which are 90 days.
                          Default: `168h`.
                        maxLength: 32
                        minLength: 2
                        type: string
                        x-kubernetes-validations:
                        - message: "duration: must be hours, minutes and seconds such as 168h or 1h30m"
                          rule: self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$')
                        - message: "duration: must be at least 1m, so that there is time to renew"
                          rule: "!self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$') || duration(self) >= duration('1m')"
                        - message: "duration: must be at most 2160h (90 days); the operator renews certificates by itself"
                          rule: "!self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$') || duration(self) <= duration('2160h')"
                      issuer:
                        description: |-
                          The signer of the certificates.

                          Possible values:
                          - `Internal`: the operator, with the CA in its Secret `opamp-ca`.
                          - `CertManager`: cert-manager. The operator creates a CertificateRequest
                            in this namespace for the issuer in `issuerRef`.

                          Default: `Internal`.
                        enum:
                        - Internal
                        - CertManager
                        type: string
                      issuerRef:
                        description: |-
                          The cert-manager issuer. Set it only with `issuer: CertManager`. Unless
                          it is an `Issuer`, the operator's flag `--allowed-issuers` must list it;
                          otherwise the fleet is `Stalled, IssuerNotAllowed`.
                        properties:
                          group:
                            description: |-
                              The API group of the issuer, of 1 to 253 characters.
                              Default: `cert-manager.io`.
                            maxLength: 253
                            minLength: 1
                            type: string
                          kind:
                            description: |-
                              The kind of the issuer, such as `Issuer` or `ClusterIssuer`, of 1 to 63
                              characters.
                              Default: `Issuer`.
                            maxLength: 63
                            minLength: 1
                            type: string
                          name:
                            description: The name of the issuer, of 1 to 253 characters.
                            maxLength: 253
                            minLength: 1
                            type: string
                        required:
                        - name
                        type: object
                      renewBefore:
                        description: |-
                          How long before its expiry a certificate is renewed. The exact time
                          differs between agents, so that not all of them renew at once. At least
                          `10s`, and shorter than `duration`.
                          Default: `56h`.
                        maxLength: 32
                        minLength: 2
                        type: string
                        x-kubernetes-validations:
                        - message: "renewBefore: must be hours, minutes and seconds such as 56h or 1h30m"
                          rule: self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$')
                        - message: "renewBefore: must be at least 10s"
                          rule: "!self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$') || duration(self) >= duration('10s')"
                    type: object
                    x-kubernetes-validations:
                    - message: "issuerRef: must be set if issuer is CertManager, and only then"
                      rule: (has(self.issuer) && self.issuer == 'CertManager') == has(self.issuerRef)
                    - message: "renewBefore: must be shorter than duration; the default is 56h"
                      rule: "(has(self.duration) && !self.duration.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$')) || (has(self.renewBefore) && !self.renewBefore.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$')) || duration(has(self.renewBefore) ? self.renewBefore : '56h') < duration(has(self.duration) ? self.duration : '168h')"
                  clientCAs:
                    description: |-
                      CAs whose client certificates give access to this fleet. These
                      certificates are not bound to an agent, so the operator ignores the
                      names in them. At most 8.
                    items:
                      description: A CA whose client certificates give access to a fleet.
                      properties:
                        secretRef:
                          description: |-
                            A Secret of this namespace that contains one or more CA certificates in
                            PEM format under the key `ca.crt`. It needs no private key.
                          properties:
                            name:
                              description: The name of the Secret, of 1 to 253 characters.
                              maxLength: 253
                              minLength: 1
                              type: string
                              x-kubernetes-validations:
                              - message: "name: must be an object's name of lower case letters, digits, '-' and '.'"
                                rule: self.matches('^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$')
                          required:
                          - name
                          type: object
                      required:
                      - secretRef
                      type: object
                    maxItems: 8
                    type: array
                    x-kubernetes-list-type: atomic
                  gateways:
                    description: |-
                      Identities that may send messages for many agents of this fleet over one
                      connection, even if the identity was issued to one agent. At most 64.
                    items:
                      description: An identity that may send messages for many agents.
                      properties:
                        identity:
                          description: |-
                            The identity as `status.connection.identity` of an Agent shows it, such
                            as `serviceaccount:edge/gateway`, or `certificate:telemetry/edge/`
                            followed by an `instance_uid`. Of 1 to 1024 characters.
                          maxLength: 1024
                          minLength: 1
                          type: string
                          x-kubernetes-validations:
                          - message: "identity: must be an identity as status.connection.identity shows it, such as serviceaccount:edge/gateway"
                            rule: self.matches('^(token|basic|serviceaccount|certificate|ca):.+/.+$')
                      required:
                      - identity
                      type: object
                    maxItems: 64
                    type: array
                    x-kubernetes-list-map-keys:
                    - identity
                    x-kubernetes-list-type: map
                  methods:
                    description: |-
                      The authentication methods that the fleet accepts, at most 8. An agent
                      that uses none of them cannot join, whatever attributes it reports. If
                      the list is empty, no agent can join.

                      Possible values:
                      - `ClientCertificate`: a certificate that the operator issued to this
                        agent, or one from a CA in `clientCAs`.
                      - `EnrollmentToken`: the token in a Secret of this namespace of type
                        `opamp.dev/enrollment-token`. The Secret's label `opamp.dev/fleet`
                        must name this fleet or be absent.
                      - `ServiceAccount`: the token of a ServiceAccount. ServiceAccounts of
                        this namespace use the audience `opamp.dev`; those of other
                        namespaces use `opamp.dev/` followed by this namespace. See
                        `serviceAccounts`.
                      - `Basic`: the user name and password in a Secret of this namespace of
                        type `kubernetes.io/basic-auth`. The Secret's label `opamp.dev/fleet`
                        must name this fleet.
                      - `Anonymous`: no credential. Any client that can reach the operator may
                        join. The operator must permit this for the namespace
                        (`--anonymous-namespaces`); otherwise the fleet is
                        `Stalled, AnonymousNotAllowed`.

                      Default: ClientCertificate, EnrollmentToken and ServiceAccount.
                    items:
                      description: An authentication method.
                      enum:
                      - ClientCertificate
                      - EnrollmentToken
                      - ServiceAccount
                      - Basic
                      - Anonymous
                      type: string
                    maxItems: 8
                    type: array
                    x-kubernetes-list-type: set
                  serviceAccounts:
                    description: |-
                      The ServiceAccounts that may join, at most 64. If the list has entries,
                      no other ServiceAccount may join. Default: all ServiceAccounts of this
                      namespace, so every pod there can read the fleet's configuration.
                    items:
                      description: A ServiceAccount of any namespace.
                      properties:
                        name:
                          description: The name of the ServiceAccount, of 1 to 253 characters.
                          maxLength: 253
                          minLength: 1
                          type: string
                          x-kubernetes-validations:
                          - message: "name: must be an object's name of lower case letters, digits, '-' and '.'"
                            rule: self.matches('^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$')
                        namespace:
                          description: The namespace of the ServiceAccount, of 1 to 63 characters.
                          maxLength: 63
                          minLength: 1
                          type: string
                          x-kubernetes-validations:
                          - message: "namespace: must be a namespace's name of lower case letters, digits and '-'"
                            rule: self.matches('^[a-z0-9]([a-z0-9-]*[a-z0-9])?$')
                      required:
                      - name
                      - namespace
                      type: object
                    maxItems: 64
                    type: array
                    x-kubernetes-list-map-keys:
                    - namespace
                    - name
                    x-kubernetes-list-type: map
                type: object
              packages:
                description: |-
                  The AgentPackages of this namespace that the members install, at most
                  16. Members delete the packages that the list does not contain; if it is
                  empty, they keep all. With two equal package names or two TopLevel
                  packages, the fleet is `Stalled, PackageClash`. A member gets new files
                  after it has installed its packages. A rollback reverses this order.
                items:
                  description: A package of a fleet.
                  properties:
                    name:
                      description: The name of an AgentPackage in the fleet's namespace.
                      maxLength: 253
                      minLength: 1
                      type: string
                  required:
                  - name
                  type: object
                maxItems: 16
                type: array
                x-kubernetes-list-map-keys:
                - name
                x-kubernetes-list-type: map
              priority:
                description: |-
                  Decides which fleet an agent joins if several select it. Fleets in the
                  namespace of the Agent come first. Then the highest priority wins, then
                  the oldest fleet by `status.firstCreatedAt`, then the first by namespace
                  and name.
                  From -1000000 to 1000000. Default: `0`.
                format: int32
                maximum: 1000000
                minimum: -1000000
                type: integer
              remoteConfigs:
                description: |-
                  The RemoteConfigs of this namespace that the members get, at most 64.
                  Each name must be unique. If a RemoteConfig does not exist, the fleet is
                  `Reconciling, RemoteConfigNotFound`. If a member could get two files
                  with the same name, the fleet is `Stalled, FileNameClash`. If the list
                  is empty, members keep their configuration.
                items:
                  description: A RemoteConfig of a fleet.
                  properties:
                    name:
                      description: The name of a RemoteConfig in this namespace, of 1 to 253 characters.
                      maxLength: 253
                      minLength: 1
                      type: string
                      x-kubernetes-validations:
                      - message: "name: must be a RemoteConfig's name of lower case letters, digits, '-' and '.'"
                        rule: self.matches('^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$')
                    selector:
                      description: |-
                        Selects the members that get this RemoteConfig. If two RemoteConfigs
                        contain a file with the same name, their selectors must exclude each
                        other on a key.
                        Default: all members get it.
                      properties:
                        matchAttributes:
                          additionalProperties:
                            maxLength: 256
                            type: string
                          description: |-
                            Attributes and their required values. Identifying and non-identifying
                            attributes are equivalent; if an agent reports the same key in both, the
                            identifying value is used. Values that are not strings are compared in
                            their JSON form, as in `status.attributes` of the Agent.
                            At most 32 keys, values of at most 256 characters.
                          maxProperties: 32
                          type: object
                          x-kubernetes-map-type: atomic
                          x-kubernetes-validations:
                          - message: "matchAttributes: an attribute's name must not be empty"
                            rule: "!('' in self)"
                        matchExpressions:
                          description: |-
                            Requirements for attributes. All of them must be met, together with
                            `matchAttributes`. At most 32.
                          items:
                            description: A requirement for one attribute.
                            properties:
                              key:
                                description: The attribute's name, such as `os.type`, of 1 to 256 characters.
                                maxLength: 256
                                minLength: 1
                                type: string
                              operator:
                                description: |-
                                  How the attribute is compared.

                                  Possible values:
                                  - `In`: the attribute has one of the values.
                                  - `NotIn`: the attribute has none of the values, or is absent.
                                  - `Exists`: the attribute is present, with any value.
                                  - `DoesNotExist`: the attribute is absent.
                                enum:
                                - In
                                - NotIn
                                - Exists
                                - DoesNotExist
                                type: string
                              values:
                                description: |-
                                  The values for `In` and `NotIn`, at least one. Absent for `Exists` and
                                  `DoesNotExist`. At most 64 values of at most 256 characters.
                                items:
                                  maxLength: 256
                                  type: string
                                maxItems: 64
                                type: array
                                x-kubernetes-list-type: atomic
                            required:
                            - key
                            - operator
                            type: object
                            x-kubernetes-validations:
                            - message: "values: the operators In and NotIn need at least one value"
                              rule: "!(self.operator in ['In', 'NotIn']) || (has(self.values) && size(self.values) > 0)"
                            - message: "values: must be absent with the operators Exists and DoesNotExist"
                              rule: "!(self.operator in ['Exists', 'DoesNotExist']) || !has(self.values) || size(self.values) == 0"
                          maxItems: 32
                          type: array
                          x-kubernetes-list-type: atomic
                      type: object
                  required:
                  - name
                  type: object
                maxItems: 64
                type: array
                x-kubernetes-list-map-keys:
                - name
                x-kubernetes-list-type: map
              retention:
                description: When the operator deletes the objects of disconnected agents.
                properties:
                  disconnectedFor:
                    description: |-
                      How long an agent must be disconnected before the operator deletes its
                      Agent object. The format is hours, minutes and seconds, such as `24h` or
                      `1h30m`; at least `10s`. `Never` keeps the object. If the agent returns
                      after the deletion, it gets a new object.
                      Unless the value is `Never`, the operator deletes an Agent within
                      minutes after the pod in its `status.connection.pod` is gone, if it
                      manages the pod's namespace. It keeps Agents that have `spec.access`.
                      Default: `24h`.
                    maxLength: 32
                    minLength: 2
                    type: string
                    x-kubernetes-validations:
                    - message: "disconnectedFor: must be Never, or hours, minutes and seconds such as 24h or 1h30m"
                      rule: self == 'Never' || self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$')
                    - message: "disconnectedFor: must be at least 10s, so that an agent that reconnects finds its object"
                      rule: "!self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$') || duration(self) >= duration('10s')"
                type: object
              revision:
                description: |-
                  Pins the fleet to a revision in `status.revisions`: the first 10 hex
                  digits of its hash. Members get the revision that was completed before
                  the current one at once, and others step by step. If the revision is not
                  kept, the fleet is `Stalled, RevisionNotFound`.
                  Default: the objects that the fleet names determine the revision.
                maxLength: 64
                type: string
                x-kubernetes-validations:
                - message: "revision: must be the first 10 hex digits of a hash in status.revisions"
                  rule: self.matches('^[0-9a-f]{10}$')
              revisionHistoryLimit:
                description: |-
                  The number of previous revisions to keep, in addition to those that
                  members currently get, and the last good one. Each revision is a Secret.
                  Revisions that were never completed are deleted first. The operator
                  keeps the Secrets of a deleted fleet for a week.
                  From 0 to 100. Default: `10`.
                format: int32
                maximum: 100
                minimum: 0
                type: integer
              rollout:
                description: |-
                  How a new revision reaches the members. By default, one agent gets it
                  first, then 1%, 10%, 50% and all. If agents fail, all return to the
                  current revision.
                properties:
                  dataCheck:
                    description: |-
                      Whether a step checks that collectors deliver their data as before. It
                      needs agents that report their counters, as `opamp-supervisor` does.

                      Possible values:
                      - `Enabled`: an agent that loses data has failed. If much less data
                        arrives or leaves, the fleet is `Ready=False, DataChanged` until a
                        user continues.
                      - `Disabled`: the counters do not affect rollouts.

                      Default: `Enabled`.
                    enum:
                    - Enabled
                    - Disabled
                    type: string
                  failurePolicy:
                    description: |-
                      What happens if too many agents fail.

                      Possible values:
                      - `Rollback`: all agents return to the current revision. The first
                        revision of a fleet, a promoted one and an undo use `Pause` instead.
                      - `Pause`: all agents keep the revision that they have.

                      Default: `Rollback`.
                    enum:
                    - Rollback
                    - Pause
                    type: string
                  maxFailures:
                    description: |-
                      How many agents may fail: a number, or a percentage of the connected
                      agents whose offer changes. Each step tolerates its share of them,
                      rounded down. If more connected members refuse a completed revision, the
                      fleet is `Stalled, AgentsFailed`. Default: `2%`.
                    maximum: 1000000
                    minimum: 0
                    pattern: ^(100|[1-9]?[0-9])%$
                    x-kubernetes-int-or-string: true
                  paused:
                    description: |-
                      If true, no further agent gets the update revision, and no new rollout
                      starts. A rollback, an abort and a return to the current revision still
                      work. While a change waits, the fleet is `Ready=False, Paused`.
                      Default: `false`.
                    type: boolean
                  progressDeadline:
                    description: |-
                      How long an agent may apply the update, be unhealthy or be disconnected
                      before it counts as failed. The format is hours, minutes and seconds,
                      such as `1h30m`; at least `10s`. A step fails if it takes longer than
                      twice the sum of this time and its `soak`. Each percent of a package's
                      download starts both periods again. Default: `10m`.
                    maxLength: 32
                    minLength: 2
                    type: string
                    x-kubernetes-validations:
                    - message: "progressDeadline: must be at least 10s, in hours, minutes and seconds such as 1h30m"
                      rule: >-
                        self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$') && duration(self)
                        >= duration('10s')
                  queries:
                    description: |-
                      Queries to the Prometheus that the operator's admin has set, at most 8.
                      A step passes only while all are within their bounds. One that stays
                      outside of them fails the rollout. Without an answer, the fleet is
                      `Ready=False, WaitingForMetrics`. Default: none.
                    items:
                      description: A question to Prometheus whose answer must stay within bounds.
                      properties:
                        delay:
                          description: |-
                            How long an agent must have run the update before the query includes
                            it. Allow for two scrapes, and for the range in the query. The format is
                            hours, minutes and seconds, such as `1h30m`; at least `10s`.
                            Default: `1m`.
                          maxLength: 32
                          minLength: 2
                          type: string
                          x-kubernetes-validations:
                          - message: "delay: must be at least 10s, in hours, minutes and seconds such as 1h30m"
                            rule: >-
                              self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$') && duration(self)
                              >= duration('10s')
                        max:
                          description: "The highest value, in the same format. Default: no limit."
                          maxLength: 32
                          pattern: ^-?[0-9]+(\.[0-9]+)?$
                          type: string
                        min:
                          description: |-
                            The lowest value that each series of the answer may have, as a decimal
                            number in quotes, such as `"0.5"`. Default: no limit.
                          maxLength: 32
                          pattern: ^-?[0-9]+(\.[0-9]+)?$
                          type: string
                        name:
                          description: |-
                            Names the query in the status: 1 to 63 lower case letters, digits and
                            `-`.
                          maxLength: 63
                          minLength: 1
                          pattern: ^[a-z0-9-]+$
                          type: string
                        query:
                          description: |-
                            An instant query in PromQL, of at most 4096 characters. The operator
                            replaces `$updated` with a regular expression for the instance UIDs of
                            the 100 agents that got the update last, and `$current` with one for 100
                            that do not have it. `${updated:host.name}` and `${current:host.name}`
                            stand for the values of that attribute instead.
                          maxLength: 4096
                          minLength: 1
                          type: string
                      required:
                      - name
                      - query
                      type: object
                      x-kubernetes-validations:
                      - message: "queries: a query must have min, max or both"
                        rule: has(self.min) || has(self.max)
                    maxItems: 8
                    type: array
                    x-kubernetes-list-map-keys:
                    - name
                    x-kubernetes-list-type: map
                  steps:
                    description: |-
                      The steps, from 1 to 16. The last one must have `agents: 100%`. A step
                      begins when the agents of the previous one have succeeded. The operator
                      skips steps that add no agent. `[{agents: 100%}]` updates all at once.
                      Default: 1 agent for 30s, 1% for 30s, 10% for 1m, 50% for 2m, and 100%
                      for 30s.
                    items:
                      description: One step of a rollout.
                      properties:
                        agents:
                          description: |-
                            How many agents have the update in this step, including those of earlier
                            steps: a number, or a percentage, which is rounded up. Both refer to the
                            connected members whose offer changes.
                          minimum: 1
                          pattern: ^(100|[1-9][0-9]?)%$
                          x-kubernetes-int-or-string: true
                        selector:
                          description: |-
                            Selects the agents of the first step, instead of `agents`. The step
                            fails if the change concerns none of them. A changed selector applies
                            from the next attempt.
                          properties:
                            matchAttributes:
                              additionalProperties:
                                maxLength: 256
                                type: string
                              description: |-
                                Attributes and their required values. Identifying and non-identifying
                                attributes are equivalent; if an agent reports the same key in both, the
                                identifying value is used. Values that are not strings are compared in
                                their JSON form, as in `status.attributes` of the Agent.
                                At most 32 keys, values of at most 256 characters.
                              maxProperties: 32
                              type: object
                              x-kubernetes-map-type: atomic
                              x-kubernetes-validations:
                              - message: "matchAttributes: an attribute's name must not be empty"
                                rule: "!('' in self)"
                            matchExpressions:
                              description: |-
                                Requirements for attributes. All of them must be met, together with
                                `matchAttributes`. At most 32.
                              items:
                                description: A requirement for one attribute.
                                properties:
                                  key:
                                    description: The attribute's name, such as `os.type`, of 1 to 256 characters.
                                    maxLength: 256
                                    minLength: 1
                                    type: string
                                  operator:
                                    description: |-
                                      How the attribute is compared.

                                      Possible values:
                                      - `In`: the attribute has one of the values.
                                      - `NotIn`: the attribute has none of the values, or is absent.
                                      - `Exists`: the attribute is present, with any value.
                                      - `DoesNotExist`: the attribute is absent.
                                    enum:
                                    - In
                                    - NotIn
                                    - Exists
                                    - DoesNotExist
                                    type: string
                                  values:
                                    description: |-
                                      The values for `In` and `NotIn`, at least one. Absent for `Exists` and
                                      `DoesNotExist`. At most 64 values of at most 256 characters.
                                    items:
                                      maxLength: 256
                                      type: string
                                    maxItems: 64
                                    type: array
                                    x-kubernetes-list-type: atomic
                                required:
                                - key
                                - operator
                                type: object
                                x-kubernetes-validations:
                                - message: "values: the operators In and NotIn need at least one value"
                                  rule: "!(self.operator in ['In', 'NotIn']) || (has(self.values) && size(self.values) > 0)"
                                - message: "values: must be absent with the operators Exists and DoesNotExist"
                                  rule: "!(self.operator in ['Exists', 'DoesNotExist']) || !has(self.values) || size(self.values) == 0"
                              maxItems: 32
                              type: array
                              x-kubernetes-list-type: atomic
                          type: object
                        soak:
                          description: |-
                            How long each agent must run the update, connected and healthy. The
                            format is hours, minutes and seconds, such as `1h30m`; at least `10s`.
                            With `Manual`, the fleet is `Ready=False, AwaitingContinue` until a user
                            continues. Default: `10s`, and no time in a step with `agents: 100%`.
                          maxLength: 32
                          minLength: 2
                          type: string
                          x-kubernetes-validations:
                          - message: "soak: must be Manual, or at least 10s in hours, minutes and seconds such as 1h30m"
                            rule: >-
                              self == 'Manual' ||
                              (self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$') && duration(self) >= duration('10s'))
                      type: object
                      x-kubernetes-validations:
                      - message: "steps: a step must have either agents or selector"
                        rule: has(self.agents) != has(self.selector)
                    maxItems: 16
                    minItems: 1
                    type: array
                    x-kubernetes-list-type: atomic
                    x-kubernetes-validations:
                    - message: "steps: the last step must have agents: 100%"
                      rule: >-
                        size(self) == 0 || (has(self[size(self) - 1].agents) && self[size(self) -
                        1].agents == '100%')
                    - message: "steps: only the first step may have a selector; use several fleets for several rings"
                      rule: "size(self) == 0 || size(self.filter(step, has(step.selector))) == (has(self[0].selector) ? 1 : 0)"
                type: object
              selector:
                description: |-
                  Selects the agents of the fleet by the attributes that they report. The
                  empty selector `{}` selects every agent that has sent its description.
                  An agent joins only a fleet that also admits it, see `spec.enrollment`.
                  An agent that joins no fleet is `Matched=False` and gets no offers.
                properties:
                  matchAttributes:
                    additionalProperties:
                      maxLength: 256
                      type: string
                    description: |-
                      Attributes and their required values. Identifying and non-identifying
                      attributes are equivalent; if an agent reports the same key in both, the
                      identifying value is used. Values that are not strings are compared in
                      their JSON form, as in `status.attributes` of the Agent.
                      At most 32 keys, values of at most 256 characters.
                    maxProperties: 32
                    type: object
                    x-kubernetes-map-type: atomic
                    x-kubernetes-validations:
                    - message: "matchAttributes: an attribute's name must not be empty"
                      rule: "!('' in self)"
                  matchExpressions:
                    description: |-
                      Requirements for attributes. All of them must be met, together with
                      `matchAttributes`. At most 32.
                    items:
                      description: A requirement for one attribute.
                      properties:
                        key:
                          description: The attribute's name, such as `os.type`, of 1 to 256 characters.
                          maxLength: 256
                          minLength: 1
                          type: string
                        operator:
                          description: |-
                            How the attribute is compared.

                            Possible values:
                            - `In`: the attribute has one of the values.
                            - `NotIn`: the attribute has none of the values, or is absent.
                            - `Exists`: the attribute is present, with any value.
                            - `DoesNotExist`: the attribute is absent.
                          enum:
                          - In
                          - NotIn
                          - Exists
                          - DoesNotExist
                          type: string
                        values:
                          description: |-
                            The values for `In` and `NotIn`, at least one. Absent for `Exists` and
                            `DoesNotExist`. At most 64 values of at most 256 characters.
                          items:
                            maxLength: 256
                            type: string
                          maxItems: 64
                          type: array
                          x-kubernetes-list-type: atomic
                      required:
                      - key
                      - operator
                      type: object
                      x-kubernetes-validations:
                      - message: "values: the operators In and NotIn need at least one value"
                        rule: "!(self.operator in ['In', 'NotIn']) || (has(self.values) && size(self.values) > 0)"
                      - message: "values: must be absent with the operators Exists and DoesNotExist"
                        rule: "!(self.operator in ['Exists', 'DoesNotExist']) || !has(self.values) || size(self.values) == 0"
                    maxItems: 32
                    type: array
                    x-kubernetes-list-type: atomic
                type: object
            required:
            - selector
            type: object
          status:
            default:
              observedGeneration: -1
            description: The observed state of the fleet. Only the operator writes it.
            properties:
              agents:
                description: The number of members by state.
                properties:
                  connected:
                    description: Members that are connected.
                    format: int64
                    minimum: 0
                    type: integer
                  failed:
                    description: |-
                      Connected members that refuse what their revision offers, or for which a
                      template fails. Disconnected ones count if no other member has answered.
                      Until a rollout is completed, this is at least `rollout.agents.failed`.
                    format: int64
                    minimum: 0
                    type: integer
                  healthy:
                    description: Members that are connected and report that they are healthy.
                    format: int64
                    minimum: 0
                    type: integer
                  losingData:
                    description: |-
                      Connected members whose condition `DataFlowing` is False. Absent if
                      there are none.
                    format: int64
                    minimum: 0
                    type: integer
                  matched:
                    description: Agents that belong to the fleet.
                    format: int64
                    minimum: 0
                    type: integer
                  packages:
                    description: |-
                      The members by the state of their packages. Absent if the revisions of
                      the members have no packages.
                    properties:
                      downloading:
                        description: Members that are downloading a package.
                        format: int64
                        minimum: 0
                        type: integer
                      installFailed:
                        description: Members that failed to install a package, or that no artifact selects.
                        format: int64
                        minimum: 0
                        type: integer
                      installPending:
                        description: Members that have not started the installation.
                        format: int64
                        minimum: 0
                        type: integer
                      installed:
                        description: Members that have all packages of their revision.
                        format: int64
                        minimum: 0
                        type: integer
                      installing:
                        description: Members that are installing a package.
                        format: int64
                        minimum: 0
                        type: integer
                      unsupported:
                        description: Members that do not accept packages, or do not report the result.
                        format: int64
                        minimum: 0
                        type: integer
                    required:
                    - downloading
                    - installFailed
                    - installPending
                    - installed
                    - installing
                    - unsupported
                    type: object
                  pendingApproval:
                    description: Members that wait for a user's approval, see `spec.enrollment.approval`.
                    format: int64
                    minimum: 0
                    type: integer
                  unhealthy:
                    description: Members that are connected and report that they are unhealthy.
                    format: int64
                    minimum: 0
                    type: integer
                  unknown:
                    description: |-
                      Members whose replica is silent or cut off. They count only here and
                      in `matched`. Absent if there are none.
                    format: int64
                    minimum: 0
                    type: integer
                  unsupported:
                    description: Members that do not accept remote configuration.
                    format: int64
                    minimum: 0
                    type: integer
                  upToDate:
                    description: |-
                      Connected members that have applied the configuration of their revision,
                      or for which it contains none, and that have installed its packages.
                      A member that gets only connection settings must have applied these.
                    format: int64
                    minimum: 0
                    type: integer
                  withoutObject:
                    description: |-
                      Members without an Agent object, because of the operator's
                      `--max-agents` or `--write-rate`. They take part in rollouts and in all
                      other counters. Absent if there are none, or if they will get their
                      objects within seconds.
                    format: int64
                    minimum: 0
                    type: integer
                required:
                - connected
                - failed
                - healthy
                - matched
                - unsupported
                - upToDate
                type: object
              conditions:
                description: |-
                  `Ready` is always present; `Reconciling` and `Stalled` only while they
                  are True.
                items:
                  properties:
                    lastTransitionTime:
                      description: When `status` last changed.
                      format: date-time
                      type: string
                    message:
                      description: Explains the reason for this object and what to do.
                      maxLength: 32768
                      type: string
                    observedGeneration:
                      description: The `metadata.generation` that the condition describes.
                      format: int64
                      minimum: 0
                      type: integer
                    reason:
                      description: The reason in one word. The reference lists all reasons and what to do.
                      maxLength: 128
                      minLength: 1
                      type: string
                    status:
                      description: "The status of the condition: `True`, `False` or `Unknown`."
                      enum:
                      - "True"
                      - "False"
                      - Unknown
                      type: string
                    type:
                      description: The type of the condition, such as `Ready`.
                      maxLength: 64
                      minLength: 1
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                maxItems: 16
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              currentRevision:
                description: |-
                  The last revision whose rollout was completed: the first 10 hex digits
                  of its hash. Absent until there is one.
                maxLength: 10
                type: string
              failures:
                description: |-
                  Examples of members that failed, at most 20. `agents.failed` counts all
                  of them. Those that stopped a rollout stay until the next attempt.
                items:
                  description: A member that failed.
                  properties:
                    agent:
                      description: The name of the Agent.
                      maxLength: 253
                      type: string
                    host:
                      description: The `host.name` that the agent reports, if any.
                      maxLength: 1024
                      type: string
                    message:
                      description: |-
                        The error that the agent reported. If it has more than 500 bytes, the
                        middle is omitted.
                      maxLength: 4096
                      type: string
                    reason:
                      description: |-
                        The reason of one of the agent's conditions, or `CrashLoop`,
                        `ConnectionSettingsFailed` or `ProgressDeadlineExceeded`.
                      maxLength: 128
                      type: string
                  required:
                  - agent
                  - message
                  - reason
                  type: object
                maxItems: 20
                type: array
                x-kubernetes-list-type: atomic
              firstCreatedAt:
                description: |-
                  When a fleet with this name was first created. A fleet that is restored,
                  or created again within a week, keeps this time and its history.
                format: date-time
                type: string
              observedGeneration:
                default: -1
                description: |-
                  The `metadata.generation` that this status describes, or -1 if the
                  operator has not seen the object yet.
                format: int64
                minimum: -1
                type: integer
              revisions:
                description: The revisions that are kept, newest first.
                items:
                  description: A revision that is kept.
                  properties:
                    commit:
                      description: |-
                        The annotation `opamp.dev/commit` of the fleet or of an object that it
                        names, when the revision was created. The operator ignores a value with
                        more than 128 characters, or others than letters, digits and `._-/@:+`.
                      maxLength: 128
                      type: string
                    contentHash:
                      description: |-
                        A hash of the revision without the values from Secrets. Revisions with
                        the same one differ only in such values.
                      maxLength: 10
                      type: string
                    createdAt:
                      description: When the revision was created.
                      format: date-time
                      type: string
                    hash:
                      description: The complete hash, 64 hex digits. Other fields show only the first 10.
                      maxLength: 64
                      type: string
                    outcome:
                      description: |-
                        The result of the revision.

                        Possible values:
                        - `Progressing`: its rollout has not ended yet.
                        - `Completed`: it became the current revision, and an agent has run it.
                        - `Untried`: it became the current revision, but no agent has run it.
                        - `Failed`: too many agents failed.
                        - `Aborted`: a user aborted its rollout.
                        - `Undone`: a user returned from it to an earlier revision.
                        - `Superseded`: the content changed during its rollout.
                      enum:
                      - Progressing
                      - Completed
                      - Untried
                      - Failed
                      - Aborted
                      - Undone
                      - Superseded
                      type: string
                  required:
                  - createdAt
                  - hash
                  - outcome
                  type: object
                maxItems: 104
                type: array
                x-kubernetes-list-type: atomic
              rollout:
                description: The progress of the update to `updateRevision`.
                properties:
                  acceptedFailures:
                    description: |-
                      The number of failed agents that a user has accepted with `continue` or
                      `promote`.
                    format: int64
                    minimum: 0
                    type: integer
                  agents:
                    description: |-
                      The number of agents by result. The numbers change only while the phase
                      is `Progressing`.
                    properties:
                      affected:
                        description: Members whose offer differs between the two revisions.
                        format: int64
                        minimum: 0
                        type: integer
                      failed:
                        description: Agents on which the update has failed.
                        format: int64
                        minimum: 0
                        type: integer
                      given:
                        description: |-
                          Those of them that are offered the update and are evaluated: the sum of
                          `succeeded`, `pending` and `failed`.
                        format: int64
                        minimum: 0
                        type: integer
                      lost:
                        description: |-
                          Agents that this step has lost in a change of leader or a restore.
                          They are pending, and fail unless they return within
                          `progressDeadline`, or 90 seconds if that is longer.
                        format: int64
                        minimum: 0
                        type: integer
                      pending:
                        description: Agents whose result is not known yet.
                        format: int64
                        minimum: 0
                        type: integer
                      soaking:
                        description: |-
                          Those of the pending agents that run the update without a problem, and
                          only wait for the end of the `soak`.
                        format: int64
                        minimum: 0
                        type: integer
                      succeeded:
                        description: Agents that have run the update for the `soak` of this step.
                        format: int64
                        minimum: 0
                        type: integer
                    required:
                    - affected
                    - failed
                    - given
                    - pending
                    - succeeded
                    type: object
                  attempt:
                    description: |-
                      Names this try to roll out the update revision: the revision, and a
                      number that no earlier attempt had. Each command in the annotation
                      `opamp.dev/rollout` contains it, and so affects no other attempt.
                    maxLength: 32
                    type: string
                  canaries:
                    description: |-
                      The instance UIDs of the agents in the first step, unless it has a
                      selector or more than 20 agents.
                    items:
                      maxLength: 36
                      type: string
                    maxItems: 22
                    type: array
                    x-kubernetes-list-type: atomic
                  dataFlow:
                    description: |-
                      What the counters say about the agents that have the update. Absent
                      until one runs it, and if the attempt does not check data.
                    properties:
                      message:
                        description: "For `Changed` and `BackendDown`: what one of the agents has reported."
                        maxLength: 2048
                        type: string
                      result:
                        description: |-
                          The result.

                          Possible values:
                          - `Measuring`: no agent has a result yet.
                          - `Flowing`: agents deliver their data as before.
                          - `Lost`: they do not; see `status.failures`.
                          - `Changed`: much less data arrives or leaves, which may be intended.
                          - `BackendDown`: data is lost, but not only with the update.
                          - `Accepted`: a user has accepted one of these two with `continue`.
                          - `NoTraffic`: nothing was checked, because no agent has sent data.
                          - `NoCounters`: nothing was checked, because no agent reports counters.
                        enum:
                        - Flowing
                        - Lost
                        - Changed
                        - BackendDown
                        - Accepted
                        - NoTraffic
                        - NoCounters
                        - Measuring
                        type: string
                    required:
                    - result
                    type: object
                  internal:
                    description: |-
                      What the leader tells the other replicas, and the next leader. Do not
                      depend on it; any version of the operator may change it.
                    properties:
                      abortedContent:
                        description: |-
                          The `contentHash` of the edit that a user has aborted. New values of its
                          Secrets do not start it again.
                        maxLength: 10
                        type: string
                      acceptedLosses:
                        description: |-
                          What a user has accepted with `continue`, for the rest of the attempt:
                          an `Outage`, or that fewer items of a signal arrive or leave.
                        items:
                          description: What a user can accept for the rest of an attempt.
                          enum:
                          - FewerSpansArrive
                          - FewerSpansLeave
                          - FewerMetricPointsArrive
                          - FewerMetricPointsLeave
                          - FewerLogRecordsArrive
                          - FewerLogRecordsLeave
                          - Outage
                          type: string
                        maxItems: 7
                        type: array
                        x-kubernetes-list-type: atomic
                      attemptEpoch:
                        description: |-
                          The `epoch` at the start of this attempt. It is 0 after the content has
                          returned to the current revision.
                        format: int64
                        minimum: 0
                        type: integer
                      epoch:
                        description: |-
                          Grows with every decision about the rollout, so that an older decision
                          never replaces a newer one.
                        format: int64
                        minimum: 0
                        type: integer
                      failedElsewhere:
                        description: |-
                          The object whose edit has failed in another fleet while this one waited.
                          The first step then waits until the edit succeeds somewhere.
                        maxLength: 300
                        type: string
                      leaderSince:
                        description: |-
                          Identifies the last leader that has counted `agents` with news of all of
                          them: the time of its election. If another leader finds fewer agents in
                          the step, they are `lost`.
                        format: date-time
                        type: string
                      selector:
                        description: The selector that the first step had when the attempt started.
                        properties:
                          matchAttributes:
                            additionalProperties:
                              maxLength: 256
                              type: string
                            description: |-
                              Attributes and their required values. Identifying and non-identifying
                              attributes are equivalent; if an agent reports the same key in both, the
                              identifying value is used. Values that are not strings are compared in
                              their JSON form, as in `status.attributes` of the Agent.
                              At most 32 keys, values of at most 256 characters.
                            maxProperties: 32
                            type: object
                            x-kubernetes-map-type: atomic
                            x-kubernetes-validations:
                            - message: "matchAttributes: an attribute's name must not be empty"
                              rule: "!('' in self)"
                          matchExpressions:
                            description: |-
                              Requirements for attributes. All of them must be met, together with
                              `matchAttributes`. At most 32.
                            items:
                              description: A requirement for one attribute.
                              properties:
                                key:
                                  description: The attribute's name, such as `os.type`, of 1 to 256 characters.
                                  maxLength: 256
                                  minLength: 1
                                  type: string
                                operator:
                                  description: |-
                                    How the attribute is compared.

                                    Possible values:
                                    - `In`: the attribute has one of the values.
                                    - `NotIn`: the attribute has none of the values, or is absent.
                                    - `Exists`: the attribute is present, with any value.
                                    - `DoesNotExist`: the attribute is absent.
                                  enum:
                                  - In
                                  - NotIn
                                  - Exists
                                  - DoesNotExist
                                  type: string
                                values:
                                  description: |-
                                    The values for `In` and `NotIn`, at least one. Absent for `Exists` and
                                    `DoesNotExist`. At most 64 values of at most 256 characters.
                                  items:
                                    maxLength: 256
                                    type: string
                                  maxItems: 64
                                  type: array
                                  x-kubernetes-list-type: atomic
                              required:
                              - key
                              - operator
                              type: object
                              x-kubernetes-validations:
                              - message: "values: the operators In and NotIn need at least one value"
                                rule: "!(self.operator in ['In', 'NotIn']) || (has(self.values) && size(self.values) > 0)"
                              - message: "values: must be absent with the operators Exists and DoesNotExist"
                                rule: "!(self.operator in ['Exists', 'DoesNotExist']) || !has(self.values) || size(self.values) == 0"
                            maxItems: 32
                            type: array
                            x-kubernetes-list-type: atomic
                        type: object
                      setAside:
                        description: |-
                          A revision that the spec asks for, but for which no attempt starts by
                          itself: it was pinned or had failed when a rotation began, or it is an
                          aborted edit with new values of its Secrets.
                        maxLength: 10
                        type: string
                      substitutes:
                        description: How many agents the first step has got because its own proved nothing.
                        format: int32
                        minimum: 0
                        type: integer
                      targetThreshold:
                        description: |-
                          The `threshold` that this step will reach. Present only while a step
                          that adds more than 10,000 agents has waves left.
                        maxLength: 18
                        type: string
                      threshold:
                        description: |-
                          Which members are offered the update revision: `All`, or those whose
                          position is below this hexadecimal number. The canaries have position 0;
                          that of any other agent is a hash of the agent and the revision.
                        maxLength: 18
                        type: string
                      trigger:
                        description: |-
                          What has started the attempt.

                          Possible values:
                          - `Edit` (if absent): a change of the content.
                          - `Retry`: that command. The attempt does not wait for other fleets.
                          - `Rotate`: that command. The update is the previous revision with new
                            values of its Secrets, and so does not come from the spec.
                        enum:
                        - Retry
                        - Rotate
                        - Edit
                        type: string
                    type: object
                  pace:
                    description: |-
                      Which steps the attempt takes.

                      Possible values:
                      - `Stepwise` (if absent): those in `spec.rollout.steps`.
                      - `Quick`: one agent, then all. The content has returned to the revision
                        before the current one.
                      - `AtOnce`: none, and the operator does not roll it back by itself. A
                        user has promoted the revision, or has undone the current one.
                    enum:
                    - Quick
                    - AtOnce
                    - Stepwise
                    type: string
                  phase:
                    description: |-
                      The state of the rollout.

                      Possible values:
                      - `Progressing`: members get the update revision step by step.
                      - `Halted`: too many agents have failed. All keep what they have, and
                        new members get the current revision.
                      - `RolledBack`: too many agents have failed, or a user has aborted the
                        rollout. All are offered the current revision.
                      - `Completed`: the update has become the current revision. The state
                        stays the same until the content changes, even if agents fail.
                    enum:
                    - Progressing
                    - Completed
                    - RolledBack
                    - Halted
                    type: string
                  queries:
                    description: The state of each of `spec.rollout.queries` in the step.
                    items:
                      description: The state of one query in the step.
                      properties:
                        message:
                          description: For `Failed`, the value. For `NoData`, the cause.
                          maxLength: 1024
                          type: string
                        name:
                          description: The name of the query.
                          maxLength: 63
                          type: string
                        result:
                          description: |-
                            The result.

                            Possible values:
                            - `Pending`: not all agents have run the update for `delay`, or a value
                              outside of the bounds is not confirmed yet.
                            - `Passed`: the last answer was within the bounds.
                            - `Failed`: the answers were not, for `delay` or for a minute.
                            - `NoData`: the answer is empty, or there is none.
                          enum:
                          - Passed
                          - Failed
                          - NoData
                          - Pending
                          type: string
                      required:
                      - name
                      - result
                      type: object
                    maxItems: 8
                    type: array
                    x-kubernetes-list-type: atomic
                  startedAt:
                    description: When the attempt started.
                    format: date-time
                    type: string
                  step:
                    description: |-
                      The number of the step, counted from 1. It is absent until the first
                      step begins.
                    format: int32
                    maximum: 16
                    minimum: 0
                    type: integer
                  stepStartedAt:
                    description: When the step began, or its last wave.
                    format: date-time
                    type: string
                  steps:
                    description: The number of steps.
                    format: int32
                    maximum: 16
                    minimum: 0
                    type: integer
                required:
                - phase
                type: object
              updateRevision:
                description: |-
                  The revision to which members are updated: the first 10 hex digits of
                  its hash. If no update is in progress, it equals `currentRevision`.
                maxLength: 10
                type: string
              waitingSecrets:
                description: |-
                  The Secrets with a new value that a pin, a freeze, a pause or a failed
                  edit keeps from the members, at most 8. The message of `Ready` has the
                  command that rolls out only these values.
                items:
                  maxLength: 253
                  type: string
                maxItems: 8
                type: array
                x-kubernetes-list-type: atomic
              warnings:
                description: |-
                  Possible mistakes in the offered revision, at most 8, such as an unknown
                  key or an undefined component in the configuration of a collector.
                  Members still get the revision, because they may have local files.
                  A fleet also gets a warning if it accepts only ServiceAccounts and
                  issues no certificates.
                items:
                  maxLength: 2048
                  type: string
                maxItems: 8
                type: array
                x-kubernetes-list-type: atomic
            type: object
        required:
        - spec
        title: AgentFleet
        type: object
        x-kubernetes-validations:
        - message: "metadata.name: must have at most 63 characters, because it becomes a label value"
          rule: size(self.metadata.name) <= 63
    served: true
    storage: true
    subresources:
      status: {}
