---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: agents.opamp.dev
spec:
  group: opamp.dev
  names:
    categories:
    - opamp
    kind: Agent
    plural: agents
    singular: agent
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - description: The fleet that the agent belongs to.
      jsonPath: .status.fleet
      name: Fleet
      type: string
    - description: The agent's host.name.
      jsonPath: .status.attributes['identifying', 'nonIdentifying'].host\.name
      name: Host
      type: string
    - description: Whether the agent is connected.
      jsonPath: .status.conditions[?(@.type=="Connected")].status
      name: Connected
      type: string
    - description: Whether the agent reports that it is healthy.
      jsonPath: .status.conditions[?(@.type=="Healthy")].status
      name: Healthy
      type: string
    - description: The result of the configuration that the agent was offered.
      jsonPath: .status.conditions[?(@.type=="ConfigApplied")].reason
      name: Config
      type: string
    - description: The agent's service.version.
      jsonPath: .status.attributes['identifying', 'nonIdentifying'].service\.version
      name: Version
      type: string
    - description: Time since the agent first reported.
      jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    - description: The revision with which the agent got its offer.
      jsonPath: .status.revision.hash
      name: Revision
      priority: 1
      type: string
    - description: The user's decision whether the agent is admitted.
      jsonPath: .spec.access
      name: Access
      priority: 1
      type: string
    - description: The transport of the agent's current or last connection.
      jsonPath: .status.connection.transport
      name: Transport
      priority: 1
      type: string
    - description: The operator replica of the agent's current or last session.
      jsonPath: .status.connection.replica
      name: Replica
      priority: 1
      type: string
    - description: Why the agent is ready or not.
      jsonPath: .status.conditions[?(@.type=="Ready")].reason
      name: Reason
      priority: 1
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: |-
          One telemetry agent.

          The operator creates this object when the agent first reports, in the
          namespace of the fleet that selects the agent. It deletes the object when
          the agent has been disconnected for the time in the fleet's
          `spec.retention`. The object's name is the agent's instance_uid. Its status
          shows what the agent has reported, what it was offered, and the result.
        properties:
          spec:
            description: The settings that users make for this agent. The operator never writes them.
            properties:
              access:
                description: |-
                  Whether the agent is admitted. Only users with the verb `approve` on
                  `agents.opamp.dev` may set, change or remove this field.

                  Possible values:
                  - `Approved`: the agent has the approval that its fleet may require.
                  - `Denied`: the agent is rejected, and so is everything that uses its
                    certificate, such as the agents behind a gateway. You can undo this.
                  - `Revoked`: the same, and its certificates become invalid for good.
                    This also revokes the Agents whose label `opamp.dev/predecessor`
                    names this one, because this agent has requested their instance UIDs.

                  On an Agent in the operator's own namespace, `Denied` and `Revoked`
                  apply to this agent in every namespace. Default: the fleet's
                  `spec.enrollment.approval` decides.
                enum:
                - Approved
                - Denied
                - Revoked
                type: string
              reoffer:
                description: |-
                  Requests that the operator offers a failed configuration or failed
                  connection settings to this agent once more. Without such a request, the
                  operator does not offer the same content to the agent again.
                properties:
                  requestedAt:
                    description: |-
                      The time of the request, such as `2026-11-29T12:00:00Z`. A request is
                      granted once if it is later than the time in `status.reoffer`. An
                      earlier or equal time has no effect.
                    format: date-time
                    type: string
                    x-kubernetes-validations:
                    - message: "requestedAt: must be before the year 9999"
                      rule: self < timestamp('9999-01-01T00:00:00Z')
                required:
                - requestedAt
                type: object
              restart:
                description: |-
                  Tells the agent to restart. It needs the capability
                  `AcceptsRestartCommand`. The condition `CommandSent` shows the result.
                properties:
                  requestedAt:
                    description: |-
                      The time of the request, such as `2026-11-29T12:00:00Z`. The operator
                      sends the command at most once, if this is at least a second later than
                      the time in the status. A time in the future schedules the command.
                    format: date-time
                    type: string
                    x-kubernetes-validations:
                    - message: "requestedAt: must be before the year 9999"
                      rule: self < timestamp('9999-01-01T00:00:00Z')
                  spreadOver:
                    description: |-
                      Delays the command by a part of this period that depends on the agent's
                      instance UID. Use it to give many agents the same request. In hours,
                      minutes and seconds. Default: no delay.
                    maxLength: 32
                    minLength: 2
                    type: string
                    x-kubernetes-validations:
                    - message: "spreadOver: must be hours, minutes and seconds such as 10m or 1h30m"
                      rule: self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$')
                required:
                - requestedAt
                type: object
            type: object
          status:
            default:
              observedGeneration: -1
            description: The observed state of the agent. Only the operator writes it.
            properties:
              attributes:
                description: |-
                  The agent's description of itself. Fleets select agents by these
                  attributes.
                properties:
                  identifying:
                    additionalProperties:
                      maxLength: 1024
                      type: string
                    description: |-
                      Attributes that identify the agent in its own telemetry, such as
                      `service.name` and `service.version`; at most 64 keys.
                    maxProperties: 64
                    type: object
                    x-kubernetes-map-type: atomic
                  nonIdentifying:
                    additionalProperties:
                      maxLength: 1024
                      type: string
                    description: |-
                      Attributes that describe where the agent runs, such as `host.name` and
                      `os.type`; at most 64 keys.
                    maxProperties: 64
                    type: object
                    x-kubernetes-map-type: atomic
                type: object
              availableComponents:
                description: The components that the agent reports as available.
                properties:
                  count:
                    description: |-
                      The number of components in the list. Absent until the agent has sent
                      the list.
                    format: int64
                    minimum: 0
                    type: integer
                  hash:
                    description: |-
                      The hash that the agent reports for its list of components, in hex
                      digits.
                    maxLength: 1024
                    type: string
                  namesKey:
                    description: |-
                      The key under which the ConfigMap `opamp-components` in this namespace
                      lists the names of the components. Absent until the agent has sent them.
                    maxLength: 64
                    type: string
                required:
                - hash
                type: object
              capabilities:
                description: |-
                  The agent's capabilities, by their names in the OpAMP specification,
                  such as `AcceptsRemoteConfig`. A bit without a name is shown as `Bit24`.
                items:
                  maxLength: 64
                  type: string
                maxItems: 64
                type: array
                x-kubernetes-list-type: atomic
              certificate:
                description: The certificate that was issued to the agent.
                properties:
                  inUseSince:
                    description: |-
                      When the agent first connected with the certificate. From then until the
                      certificate expires, no other credential is accepted for this agent.
                      Absent before.
                    format: date-time
                    type: string
                  notAfter:
                    description: When the certificate expires.
                    format: date-time
                    type: string
                  secretRef:
                    description: The Secret that contains the certificate.
                    properties:
                      name:
                        description: The name of the Secret, in the namespace of this Agent.
                        maxLength: 253
                        type: string
                    required:
                    - name
                    type: object
                  serial:
                    description: The serial number of the certificate, in hex digits.
                    maxLength: 64
                    type: string
                required:
                - notAfter
                - serial
                type: object
              conditions:
                description: |-
                  `Ready`, `Matched`, `Accepted`, `Connected`, `Healthy`, `ConfigApplied`,
                  `DataFlowing`, `PackagesInstalled`, `CertificateIssued` and
                  `CommandSent`.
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
              connection:
                description: The agent's connection, or its last one if the agent is disconnected.
                properties:
                  epoch:
                    description: |-
                      Grows by one with each session that claims the agent, so that an older
                      session never overwrites the status of a newer one.
                    format: int64
                    minimum: 0
                    type: integer
                  identity:
                    description: |-
                      The agent's identity, such as `anonymous`. It depends only on the
                      credential, not on anything that the agent reports.
                    maxLength: 1024
                    type: string
                  incarnation:
                    description: |-
                      The run of that replica: a random string, created when the replica
                      started.
                    maxLength: 64
                    type: string
                  method:
                    description: The method by which the agent has authenticated, such as `Anonymous`.
                    maxLength: 64
                    type: string
                  pod:
                    description: |-
                      The agent's pod, if it has joined with the ServiceAccount token of a
                      pod. It stays when the agent switches to its own certificate.
                    properties:
                      name:
                        description: The name of the pod.
                        maxLength: 253
                        type: string
                      namespace:
                        description: The namespace of the pod.
                        maxLength: 63
                        type: string
                      uid:
                        description: The `metadata.uid` of the pod.
                        maxLength: 64
                        type: string
                    required:
                    - name
                    - namespace
                    - uid
                    type: object
                  remoteAddress:
                    description: The address and port from which the agent connects.
                    maxLength: 128
                    type: string
                  replica:
                    description: The replica of the operator that has the session and writes this status.
                    maxLength: 253
                    type: string
                  since:
                    description: |-
                      When this session began: with the first message over the WebSocket, or
                      with the first poll. The time stays when the agent disconnects; the
                      condition `Connected` shows when that happened.
                    format: date-time
                    type: string
                  transport:
                    description: |-
                      The transport of the connection.

                      Possible values:
                      - `WebSocket`: the connection stays open, and changes reach the agent at
                        once.
                      - `HTTP`: the agent polls, and changes reach it with its next request.
                    enum:
                    - WebSocket
                    - HTTP
                    type: string
                required:
                - epoch
                - identity
                - incarnation
                - method
                - remoteAddress
                - replica
                - since
                - transport
                type: object
              connectionSettings:
                description: The connection settings that the agent was offered, and their result.
                properties:
                  error:
                    description: |-
                      The error that the agent reports if it could not use the settings, unless
                      `failed` contains all of it.
                    maxLength: 4096
                    type: string
                  failed:
                    description: |-
                      The settings that failed on this agent. The operator does not offer them
                      again by itself, see `spec.reoffer`.
                    properties:
                      at:
                        description: When the agent reported the failure.
                        format: date-time
                        type: string
                      error:
                        description: The shortened error that the agent reported.
                        maxLength: 4096
                        type: string
                      hash:
                        description: The hash of the configuration.
                        maxLength: 1024
                        type: string
                    required:
                    - at
                    - hash
                    type: object
                  lastReported:
                    description: The hash of the settings in the agent's last report, in hex digits.
                    maxLength: 1024
                    type: string
                  offered:
                    description: |-
                      The hash of the settings that the agent was last offered. If each agent
                      has its own certificate, the hash differs between agents.
                    maxLength: 64
                    type: string
                  status:
                    description: |-
                      The status of those settings: `Unset`, `Applied`, `Applying` or
                      `Failed`. A number without a name is shown as `Unknown7`. Absent until
                      the agent reports it.
                    maxLength: 64
                    type: string
                  withheld:
                    description: |-
                      Why the operator does not offer the settings, or only a part of them.
                      A rollout that changes the settings waits for such an agent.
                    maxLength: 4096
                    type: string
                type: object
              customCapabilities:
                description: |-
                  The capabilities that the agent reports in addition to those of the
                  OpAMP specification. At most 16 entries; if the agent has more, the
                  last entry counts the others.
                items:
                  maxLength: 1024
                  type: string
                maxItems: 32
                type: array
                x-kubernetes-list-type: atomic
              effectiveConfig:
                description: |-
                  The configuration that the agent reports as running. The fleet's
                  `spec.effectiveConfig` determines how much of it is kept.
                properties:
                  hash:
                    description: The SHA-256 of the files, 64 hex digits.
                    maxLength: 64
                    type: string
                  notStored:
                    description: |-
                      Why no Secret contains the text although the fleet requests it.

                      Possible values:
                      - `TooLarge`: the configuration has more than 256 KiB or more than 64
                        files.
                      - `NotYaml`: a file is neither YAML nor JSON, so the operator cannot
                        recognize secrets in it. It keeps only the hash above.
                      - `TooMany`: the fleet has 100 such Secrets. The operator requests the
                        text again when one of them is deleted.
                      - `Refused`: the API server rejects the Secret, or another Secret has
                        the same name. The operator's log gives the details.
                    enum:
                    - TooLarge
                    - NotYaml
                    - TooMany
                    - Refused
                    type: string
                  roles:
                    additionalProperties:
                      maxLength: 1024
                      type: string
                    description: The roles of the first 8 files that have one, by file name.
                    maxProperties: 8
                    type: object
                    x-kubernetes-map-type: atomic
                  secretRef:
                    description: |-
                      The Secret that contains the redacted text, if the fleet requests it.
                      Agents with the same configuration share a Secret. Absent until the
                      Secret is written.
                    properties:
                      name:
                        description: The name of the Secret, in the namespace of this Agent.
                        maxLength: 253
                        type: string
                    required:
                    - name
                    type: object
                  size:
                    description: The total size of the files in bytes.
                    format: int64
                    minimum: 0
                    type: integer
                required:
                - hash
                - size
                type: object
              fleet:
                description: |-
                  The name of the fleet to which the agent belongs. Absent if there is
                  none. Usable in field selectors: `kubectl get agents --field-selector
                  status.fleet=edge`.
                maxLength: 253
                type: string
              health:
                description: The health that the agent reports. Absent until the agent reports it.
                properties:
                  attributes:
                    additionalProperties:
                      maxLength: 1024
                      type: string
                    description: The first 8 attributes of the health report, with shortened values.
                    maxProperties: 8
                    type: object
                    x-kubernetes-map-type: atomic
                  collectors:
                    description: |-
                      The first 128 collectors, if the agent is the OpAMP bridge of the
                      OpenTelemetry operator.
                    items:
                      description: A collector behind an OpAMP bridge.
                      properties:
                        healthy:
                          description: Whether the bridge reports that the collector is healthy.
                          type: boolean
                        name:
                          description: The namespace and the name of the collector, such as `shop/gateway`.
                          maxLength: 317
                          type: string
                        status:
                          description: The status text, such as `2/3` for the number of ready pods.
                          maxLength: 4096
                          type: string
                      required:
                      - healthy
                      - name
                      - status
                      type: object
                    maxItems: 128
                    type: array
                    x-kubernetes-list-type: atomic
                  healthy:
                    description: |-
                      Whether the agent reports that it is healthy. The condition `Healthy`
                      has the same value.
                    type: boolean
                  lastError:
                    description: |-
                      The shortened error that the agent reports if it is unhealthy. The
                      condition `Healthy` contains up to 1,000 bytes of it.
                    maxLength: 4096
                    type: string
                  startedAt:
                    description: When the agent started. Absent if the agent does not report it.
                    format: date-time
                    type: string
                  status:
                    description: The status text that the agent reports.
                    maxLength: 4096
                    type: string
                  unhealthyComponents:
                    description: |-
                      The first three unhealthy components, by name, with parents before
                      their children. `unhealthyLeftOut` counts the others.
                    items:
                      description: An unhealthy component.
                      properties:
                        attributes:
                          additionalProperties:
                            maxLength: 1024
                            type: string
                          description: The first 8 attributes of the health report, with shortened values.
                          maxProperties: 8
                          type: object
                          x-kubernetes-map-type: atomic
                        lastError:
                          description: The error that the agent reports for the component.
                          maxLength: 4096
                          type: string
                        path:
                          description: The path of the component, such as `pipeline:traces/exporter:otlp`.
                          maxLength: 4096
                          type: string
                        status:
                          description: The status text that the agent reports for the component.
                          maxLength: 4096
                          type: string
                      required:
                      - path
                      type: object
                    maxItems: 10
                    type: array
                    x-kubernetes-list-type: atomic
                  unhealthyLeftOut:
                    description: The number of unhealthy components that are not in the list.
                    format: int64
                    minimum: 0
                    type: integer
                required:
                - healthy
                type: object
              lastFleet:
                description: |-
                  The fleet to which the agent last belonged. Absent while it belongs to a
                  fleet. The `spec.retention` of this fleet still applies.
                maxLength: 253
                type: string
              maxDelay:
                description: |-
                  How long a change of the agent may take to show here, such as `4m`.
                  Present if its replica needs 10 seconds or more to write all its Agents.
                  Failures come first. The status of the fleet is always up to date.
                maxLength: 32
                type: string
              observedGeneration:
                default: -1
                description: |-
                  The `metadata.generation` that this status describes, or -1 if the
                  operator has not written it yet.
                format: int64
                minimum: -1
                type: integer
              packages:
                description: "The packages that the agent reports: the first 16, offered ones first."
                items:
                  description: What an agent reports about one package.
                  properties:
                    downloadBytesPerSecond:
                      description: The rate of the download, while the agent is downloading.
                      format: int64
                      minimum: 0
                      type: integer
                    downloadPercent:
                      description: How much of the file the agent has downloaded, while it is downloading.
                      format: int64
                      minimum: 0
                      type: integer
                    error:
                      description: The last error, shortened. The condition `PackagesInstalled` has more.
                      maxLength: 1024
                      type: string
                    installedVersion:
                      description: The version that the agent has. Absent if it has none.
                      maxLength: 253
                      type: string
                    name:
                      description: The name of the package.
                      maxLength: 253
                      type: string
                    offeredVersion:
                      description: The version that the agent was offered. Absent for a local package.
                      maxLength: 253
                      type: string
                    status:
                      description: |-
                        `InstallPending`, `Downloading`, `Installing`, `Installed` or
                        `InstallFailed`.
                      maxLength: 32
                      type: string
                  required:
                  - name
                  - status
                  type: object
                maxItems: 16
                type: array
                x-kubernetes-list-type: atomic
              remoteConfig:
                description: The configuration that the agent was offered, and its result.
                properties:
                  error:
                    description: |-
                      The shortened error that the agent reports, unless `failed` contains it.
                      The condition `ConfigApplied` contains up to 1,000 bytes of it.
                    maxLength: 4096
                    type: string
                  failed:
                    description: |-
                      The configuration that failed on this agent. The operator does not offer
                      it again by itself, see `spec.reoffer`.
                    properties:
                      at:
                        description: When the agent reported the failure.
                        format: date-time
                        type: string
                      error:
                        description: The shortened error that the agent reported.
                        maxLength: 4096
                        type: string
                      hash:
                        description: The hash of the configuration.
                        maxLength: 1024
                        type: string
                    required:
                    - at
                    - hash
                    type: object
                  lastReported:
                    description: The hash of the configuration in the agent's last report, in hex digits.
                    maxLength: 1024
                    type: string
                  offered:
                    description: |-
                      The hash of the configuration that the agent should have: a SHA-256 of
                      exactly the files for this agent. Absent if there are none.
                    maxLength: 64
                    type: string
                  since:
                    description: When the agent first reported this status for this hash.
                    format: date-time
                    type: string
                  status:
                    description: |-
                      The status of that configuration: `Unset`, `Applied`, `Applying` or
                      `Failed`. A number without a name is shown as `Unknown7`.
                    maxLength: 64
                    type: string
                type: object
              reoffer:
                description: The last request in `spec.reoffer` that was granted.
                properties:
                  requestedAt:
                    description: |-
                      The time of the request, such as `2026-11-29T12:00:00Z`. A request is
                      granted once if it is later than the time in `status.reoffer`. An
                      earlier or equal time has no effect.
                    format: date-time
                    type: string
                    x-kubernetes-validations:
                    - message: "requestedAt: must be before the year 9999"
                      rule: self < timestamp('9999-01-01T00:00:00Z')
                required:
                - requestedAt
                type: object
              restart:
                description: The last request in `spec.restart` that was granted.
                properties:
                  incarnation:
                    description: |-
                      The run of the replica that has granted the request. Only this run sends
                      the command.
                    maxLength: 64
                    type: string
                  requestedAt:
                    description: The time of the request.
                    format: date-time
                    type: string
                required:
                - incarnation
                - requestedAt
                type: object
              revision:
                description: |-
                  The fleet's revision that determines what the agent is offered. A newer
                  revision that offers the same to this agent causes no write, so it
                  shows here only with the next change of the agent.
                properties:
                  baseline:
                    description: |-
                      How the agent did with the last good revision before it got this one.

                      Possible values:
                      - `Healthy`: it was not unhealthy with it, or never ran one.
                      - `Unhealthy`: it was unhealthy, so a rollout ignores its health.
                      - `Recovering`: it was healthy, but comes from another revision, which
                        may be the reason why it is unhealthy now.

                      Default: `Healthy`.
                    enum:
                    - Unhealthy
                    - Recovering
                    - Healthy
                    type: string
                  disturbedAt:
                    description: |-
                      When the agent last restarted with the revision, or began or ended the
                      installation of its packages. No soak starts earlier. Absent if that has
                      not happened after `since`.
                    format: date-time
                    type: string
                  epoch:
                    description: |-
                      The `status.rollout.internal.epoch` of the fleet when it assigned the
                      revision. A new attempt assigns the same revision again.
                    format: int64
                    minimum: 0
                    type: integer
                  expectsRestart:
                    description: |-
                      True after the operator has granted `spec.restart`, until the agent
                      restarts. `restarts` does not count that restart.
                    type: boolean
                  fleetUID:
                    description: The `metadata.uid` of the fleet to which the revision belongs.
                    maxLength: 64
                    type: string
                  hash:
                    description: The first 10 hex digits of the revision's hash.
                    maxLength: 64
                    type: string
                  restartedAt:
                    description: When the operator noticed the last restart that `restarts` counts.
                    format: date-time
                    type: string
                  restarts:
                    description: |-
                      How often the agent has restarted since it applied the revision. After
                      10 minutes without a restart, the next one counts as the first. In a
                      rollout, an agent with two restarts has failed.
                    format: int32
                    minimum: 0
                    type: integer
                  since:
                    description: |-
                      When the fleet assigned the revision. A requested restart and the release
                      of withheld connection settings renew this time, and so the soak.
                    format: date-time
                    type: string
                required:
                - epoch
                - fleetUID
                - hash
                type: object
            type: object
            x-kubernetes-map-type: atomic
        required:
        - spec
        title: Agent
        type: object
        x-kubernetes-validations:
        - message: "metadata.name: the name of an Agent must be its instance_uid, a UUID in lower case; the operator creates Agents when they first report"
          rule: >-
            self.metadata.name.matches('^[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}$')
    selectableFields:
    - jsonPath: .status.fleet
    - jsonPath: .spec.access
    served: true
    storage: true
    subresources:
      status: {}
