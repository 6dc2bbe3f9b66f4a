---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: agentpackages.opamp.dev
spec:
  group: opamp.dev
  names:
    categories:
    - opamp
    kind: AgentPackage
    plural: agentpackages
    shortNames:
    - apkg
    singular: agentpackage
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - description: Whether everything that the package refers to exists.
      jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - description: The offered version.
      jsonPath: .spec.version
      name: Version
      type: string
    - description: Time since the package was created.
      jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    - description: Why the package is ready or not.
      jsonPath: .status.conditions[?(@.type=="Ready")].reason
      name: Reason
      priority: 1
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: |-
          A file that agents download and install, such as their own executable.

          An AgentPackage has no effect until an AgentFleet names it in
          `spec.packages`. It is then part of the fleet's revision. The operator only
          tells agents where the file is; it neither downloads nor serves the file.
        properties:
          spec:
            description: One version of a package, with a file for each platform.
            properties:
              artifacts:
                description: |-
                  The files, 1 to 16. An agent gets the first one whose selector matches.
                  If none matches, the agent is `PackagesInstalled=False, NoArtifact`.
                items:
                  description: The file of a package for one platform.
                  properties:
                    headers:
                      description: HTTP headers that agents send with the download request. At most 8.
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
                    selector:
                      description: |-
                        Selects the agents that get this file, for example by `os.type` and
                        `host.arch`. If absent, all agents match.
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
                    sha256:
                      description: The SHA-256 of the file as 64 hex digits. Agents verify it.
                      maxLength: 128
                      type: string
                      x-kubernetes-validations:
                      - message: "sha256: must be 64 hex digits, as sha256sum prints them"
                        rule: self.matches('^[0-9a-fA-F]{64}$')
                    signature:
                      description: |-
                        A detached signature of the file in base64, of at most 32768 characters.
                        Agents get the decoded bytes. The agent defines their format.
                      maxLength: 32768
                      pattern: ^[A-Za-z0-9+/]*={0,2}$
                      type: string
                    signatureFrom:
                      description: |-
                        The key of a ConfigMap that contains the signature. Agents get
                        its bytes unchanged, and a change creates a revision.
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
                      required:
                      - configMapKeyRef
                      type: object
                    url:
                      description: |-
                        Where agents download the file: an `http` or `https` URL of at most 2048
                        characters. Agents get it unchanged. It should end with the file name,
                        because some agents derive the archive type from the suffix.
                      maxLength: 2048
                      type: string
                      x-kubernetes-validations:
                      - message: "url: must be the http or https URL of a file, without user or fragment"
                        rule: self.matches('^https?://[^/?#@[:space:]]+/[^#[:space:]]+$')
                  required:
                  - sha256
                  - url
                  type: object
                  x-kubernetes-validations:
                  - message: an artifact can have only one of signature and signatureFrom
                    rule: "!(has(self.signature) && has(self.signatureFrom))"
                maxItems: 16
                minItems: 1
                type: array
                x-kubernetes-list-type: atomic
              packageName:
                description: |-
                  The name by which agents know the package, of at most 253 printable
                  ASCII characters. Some agents expect the empty name for their own
                  executable. Default: the name of this object.
                maxLength: 253
                pattern: ^[ -~]*$
                type: string
              type:
                description: |-
                  The role of the package.

                  Possible values:
                  - `TopLevel`: the agent itself. A fleet can have one such package.
                  - `Addon`: an addition to the agent, such as a plugin.

                  Default: `TopLevel`.
                enum:
                - TopLevel
                - Addon
                type: string
              version:
                description: |-
                  The version that agents report after the installation, of 1 to 128
                  characters. The operator does not compare versions.
                maxLength: 128
                minLength: 1
                type: string
            required:
            - artifacts
            - version
            type: object
          status:
            default:
              observedGeneration: -1
            description: The observed state of the object. Only the operator writes it.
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
              fleets:
                description: The names of the fleets that use this object, sorted; the first 64.
                items:
                  maxLength: 253
                  type: string
                maxItems: 64
                type: array
                x-kubernetes-list-type: atomic
              observedGeneration:
                default: -1
                description: |-
                  The `metadata.generation` that this status describes, or -1 if the
                  operator has not seen the object yet.
                format: int64
                minimum: -1
                type: integer
            type: object
        required:
        - spec
        title: AgentPackage
        type: object
    served: true
    storage: true
    subresources:
      status: {}
