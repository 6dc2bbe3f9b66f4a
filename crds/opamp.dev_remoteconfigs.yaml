---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: remoteconfigs.opamp.dev
spec:
  group: opamp.dev
  names:
    categories:
    - opamp
    kind: RemoteConfig
    plural: remoteconfigs
    shortNames:
    - rcfg
    singular: remoteconfig
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - description: Whether all files exist and match their format.
      jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - description: The total size of all files in bytes.
      jsonPath: .status.size
      name: Size
      type: integer
    - description: The first 10 hex digits of a hash over all files.
      jsonPath: .status.hash
      name: Hash
      type: string
    - description: Time since the RemoteConfig was created.
      jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    - description: Why the RemoteConfig is ready or not.
      jsonPath: .status.conditions[?(@.type=="Ready")].reason
      name: Reason
      priority: 1
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: |-
          Configuration files that fleets offer to their agents.

          A RemoteConfig has no effect until an AgentFleet names it in
          `spec.remoteConfigs`. Its condition `Ready` reports every problem. Until the
          problem is solved, agents get nothing new, and the last valid revision is
          still offered.
        properties:
          spec:
            description: The files, and how the operator checks them before it offers them to agents.
            properties:
              files:
                description: |-
                  The files, 1 to 24, each with a unique name. All inline bodies together
                  have at most 900000 bytes. The same limit applies to all bodies after
                  references are resolved; if they exceed it, the RemoteConfig is
                  `Ready=False, TooLarge`.
                items:
                  description: A configuration file.
                  properties:
                    body:
                      description: |-
                        The inline content, at most 900000 bytes in all files.
                        Exactly one of `body` and `bodyFrom` is set.
                      maxLength: 900000
                      type: string
                    bodyFrom:
                      description: |-
                        The key of a ConfigMap or Secret that contains the content. When it
                        changes, the fleet gets a new revision, as after a change of `body`. If
                        it does not exist, the RemoteConfig is `Ready=False, ReferenceNotFound`
                        until it appears.
                        Exactly one of `body` and `bodyFrom` is set.
                      properties:
                        configMapKeyRef:
                          description: A key of a ConfigMap in this namespace, in its `data` or `binaryData`.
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
                          description: |-
                            A key of a Secret in this namespace. Agents get its content as a part of
                            their configuration. The operator offers it only over TLS, unless it is
                            started with `--plaintext-secrets`; otherwise the fleet is
                            `Stalled, SecretsNeedTls`. The content never appears in a status, an
                            event or a log.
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
                      - message: exactly one of configMapKeyRef and secretKeyRef must be set
                        rule: has(self.configMapKeyRef) != has(self.secretKeyRef)
                    contentType:
                      description: |-
                        The MIME type that agents get, such as `text/yaml`, of at most 128
                        characters. Agents may show it; few use it.
                        Default: agents get none.
                      maxLength: 128
                      type: string
                      x-kubernetes-validations:
                      - message: "contentType: must be a MIME type such as text/yaml or text/yaml; charset=utf-8"
                        rule: >-
                          self.matches('^[A-Za-z0-9!#$&^_.+-]+/[A-Za-z0-9!#$&^_.+-]+( *;
                          *[A-Za-z0-9!#$&^_.+-]+=[^;]+)*$')
                    name:
                      description: |-
                        The name that agents get for the file, of at most 256 characters. It may
                        be empty if there is only one file. It may contain slashes, but not `..`
                        between them, and no control characters. If a member of a fleet could
                        get two files with the same name, that fleet is
                        `Stalled, FileNameClash`.
                      maxLength: 256
                      type: string
                      x-kubernetes-validations:
                      - message: "name: control characters are not allowed in a file's name"
                        rule: "!self.matches('[[:cntrl:]]')"
                      - message: "name: .. is not allowed as a part of a file's name"
                        rule: "!self.matches(r'(^|[/\\\\])[.][.]([/\\\\]|$)')"
                    role:
                      description: |-
                        The purpose of the file, of at most 64 characters. Each type of agent
                        defines its roles. Agents that predate OpAMP 0.19 ignore it.
                        Default: agents get none.
                      maxLength: 64
                      type: string
                  required:
                  - name
                  type: object
                  x-kubernetes-validations:
                  - message: a file needs exactly one of body and bodyFrom
                    rule: has(self.body) != has(self.bodyFrom)
                maxItems: 24
                minItems: 1
                type: array
                x-kubernetes-list-map-keys:
                - name
                x-kubernetes-list-type: map
                x-kubernetes-validations:
                - message: "files: a name may be empty only if there is one file; give each file a name"
                  rule: size(self) == 1 || self.all(file, size(file.name) > 0)
                - message: "files: all bodies together must have at most 900000 bytes"
                  rule: "self.map(file, has(file.body) ? size(bytes(file.body)) : 0).sum() <= 900000"
              format:
                description: |-
                  What the operator checks before it offers the files.

                  Possible values:
                  - `Opaque`: nothing; the bodies may contain any bytes.
                  - `OpenTelemetryCollector`: each body is YAML that a collector can read.
                    A template is checked for each agent after rendering. It writes each
                    `$` of a value as `$$`, so that the collector does not expand it.

                  If a file is invalid, the RemoteConfig is `Ready=False, InvalidYaml`.
                  Mistakes in the sections and pipelines of a collector, and in the way
                  that the files merge, cause only warnings in `status.warnings`, because
                  the agent may have local files or another version of the collector.
                  Default: `Opaque`.
                enum:
                - Opaque
                - OpenTelemetryCollector
                type: string
              template:
                description: |-
                  Whether the bodies are templates, which are rendered for each agent.

                  Possible values:
                  - `Disabled`: agents get the bodies unchanged.
                  - `Jinja`: the bodies are Jinja templates. They can use `agent.uid`, the
                    agent's attributes, such as `{{ agent.attributes["host.name"] }}`, and
                    the values above. An undefined name is an error; for attributes, the
                    test `is defined` and the filter `default` avoid it. Templates can use
                    `if`, `raw`, and the filters `default`, `indent`, `lower`, `replace`,
                    `tojson`, `trim` and `upper`, but no loops, variables or arithmetic.

                  If a template does not compile, the RemoteConfig is
                  `Ready=False, InvalidTemplate`. If it fails for the attributes of one
                  agent, that Agent is `ConfigApplied=False, TemplateFailed`, and other
                  agents are not affected.
                  Default: `Disabled`.
                enum:
                - Disabled
                - Jinja
                type: string
              values:
                description: |-
                  Values for the templates, such as `{{ values.token }}`; at most 64. Use
                  them for secrets, so that the rest of the file stays readable in its
                  body. If an agent quotes a value from a Secret, the operator hides it,
                  provided that it has at least 6 bytes.
                items:
                  description: A value for templates.
                  properties:
                    name:
                      description: |-
                        The name that templates use after `values.`: 1 to 63 letters, digits and
                        `_`, not beginning with a digit.
                      maxLength: 63
                      minLength: 1
                      type: string
                      x-kubernetes-validations:
                      - message: "name: must consist of letters, digits and '_', and not begin with a digit"
                        rule: self.matches('^[A-Za-z_][A-Za-z0-9_]*$')
                    valueFrom:
                      description: |-
                        The key of a ConfigMap or Secret that contains the value, which must be
                        UTF-8 text. The filter `trim` removes a line break at its end, and
                        `tojson` writes any text as a quoted YAML string. With the format
                        `OpenTelemetryCollector`, the operator escapes each `$` in it.
                        When the value changes, the fleet gets a new revision. If it does not
                        exist, the RemoteConfig is `Ready=False, ReferenceNotFound`.
                      properties:
                        configMapKeyRef:
                          description: A key of a ConfigMap in this namespace, in its `data` or `binaryData`.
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
                          description: |-
                            A key of a Secret in this namespace. Agents get its content as a part of
                            their configuration. The operator offers it only over TLS, unless it is
                            started with `--plaintext-secrets`; otherwise the fleet is
                            `Stalled, SecretsNeedTls`. The content never appears in a status, an
                            event or a log.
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
                      - message: exactly one of configMapKeyRef and secretKeyRef must be set
                        rule: has(self.configMapKeyRef) != has(self.secretKeyRef)
                  required:
                  - name
                  - valueFrom
                  type: object
                maxItems: 64
                type: array
                x-kubernetes-list-map-keys:
                - name
                x-kubernetes-list-type: map
            required:
            - files
            type: object
            x-kubernetes-validations:
            - message: "values: require a template; set template to Jinja"
              rule: "!has(self.values) || size(self.values) == 0 || (has(self.template) && self.template == 'Jinja')"
          status:
            default:
              observedGeneration: -1
            description: The observed state of the files. Only the operator writes it.
            properties:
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
              files:
                description: The files as the operator read them, in the order of the spec.
                items:
                  description: A file as the operator read it.
                  properties:
                    hash:
                      description: |-
                        The SHA-256 of the body, 64 hex digits. Absent if the body comes from a
                        Secret, because anyone who can read this object could use the hash to
                        confirm guesses of the secret.
                      maxLength: 64
                      type: string
                    name:
                      description: The name of the file.
                      maxLength: 256
                      type: string
                    size:
                      description: The size of the file in bytes.
                      format: int64
                      minimum: 0
                      type: integer
                  required:
                  - name
                  - size
                  type: object
                maxItems: 24
                type: array
                x-kubernetes-list-type: atomic
              fleets:
                description: |-
                  The names of the fleets that use this RemoteConfig, sorted; the first
                  64.
                items:
                  maxLength: 253
                  type: string
                maxItems: 64
                type: array
                x-kubernetes-list-type: atomic
              hash:
                description: |-
                  The first 10 hex digits of the SHA-256 of all files and values, which
                  identifies the content. Absent until the operator has read all of them.
                  It covers content of Secrets, as do the hashes that agents report.
                  Anyone who can read the hash can confirm a guess, so use only secrets
                  that cannot be guessed.
                maxLength: 64
                type: string
              observedGeneration:
                default: -1
                description: |-
                  The `metadata.generation` that this status describes, or -1 if the
                  operator has not seen the object yet.
                format: int64
                minimum: -1
                type: integer
              size:
                description: |-
                  The total size of all files and values in bytes, before templates are
                  rendered.
                format: int64
                minimum: 0
                type: integer
              warnings:
                description: |-
                  Possible mistakes in the files, at most 8, as the fleets in `fleets`
                  find them: an unknown key, an undefined component, or a list that
                  replaces that of another file. Agents still get the files.
                items:
                  maxLength: 2048
                  type: string
                maxItems: 8
                type: array
                x-kubernetes-list-type: atomic
            type: object
        required:
        - spec
        title: RemoteConfig
        type: object
    served: true
    storage: true
    subresources:
      status: {}
