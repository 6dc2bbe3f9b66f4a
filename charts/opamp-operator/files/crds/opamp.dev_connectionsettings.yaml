---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: connectionsettings.opamp.dev
spec:
  group: opamp.dev
  names:
    categories:
    - opamp
    kind: ConnectionSettings
    plural: connectionsettings
    shortNames:
    - conn
    singular: connectionsettings
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - description: Whether everything that the settings refer to exists.
      jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - description: Where agents connect to this operator.
      jsonPath: .spec.opamp.endpoint
      name: Endpoint
      type: string
    - description: Time since the settings were created.
      jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    - description: Why the settings are ready or not.
      jsonPath: .status.conditions[?(@.type=="Ready")].reason
      name: Reason
      priority: 1
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: |-
          Where and how agents connect.

          ConnectionSettings have no effect until an AgentFleet names them in
          `spec.connectionSettings`. They are part of the fleet's revision, but the
          values in Secrets and ConfigMaps that they refer to are not: a changed value
          is offered at once and never rolled back. Only the headers of own telemetry
          take the steps, because they restart a collector. An agent that cannot use
          the offered settings keeps its old connection and reports the error.
        properties:
          spec:
            description: Where and how agents connect.
            properties:
              opamp:
                description: |-
                  How agents connect to this operator. Agents that do not accept such
                  settings keep those that they were started with. If absent, all do.
                properties:
                  certificate:
                    description: The client certificate of the agent. If absent, the agent gets none.
                    properties:
                      secretRef:
                        description: |-
                          A Secret of this namespace of type `kubernetes.io/tls` with the keys
                          `tls.crt`, `tls.key` and, if a CA signed the certificate, `ca.crt`.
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
                      source:
                        description: |-
                          The source of the certificate.

                          Possible values:
                          - `Issued`: each agent gets its own certificate, as defined in
                            `spec.enrollment.certificates` of the fleet. An agent is offered these
                            settings only after its certificate is issued.
                          - `Secret`: all agents get the certificate in `secretRef`.
                          - `None`: agents use no certificate.
                        enum:
                        - Issued
                        - Secret
                        - None
                        type: string
                    required:
                    - source
                    type: object
                    x-kubernetes-validations:
                    - message: "secretRef: must be set if source is Secret, and only then"
                      rule: (self.source == 'Secret') == has(self.secretRef)
                  endpoint:
                    description: |-
                      The URL of the OpAMP server, such as
                      `wss://opamp.example.com:4320/v1/opamp`. The scheme is `ws`, `wss`,
                      `http` or `https`. Agents that poll over HTTP may not support `ws` and
                      `wss`, and agents that use a WebSocket may not support `http` and
                      `https`. At most 2048 characters.
                    maxLength: 2048
                    minLength: 1
                    type: string
                    x-kubernetes-validations:
                    - message: "endpoint: must be a ws, wss, http or https URL such as wss://opamp.example.com:4320/v1/opamp, without user or fragment"
                      rule: >-
                        self.matches('^(wss?|https?)://[^/?#@[:space:][:cntrl:]]+(/[^#[:space:][:cntrl:]]*)?$')
                  headers:
                    description: |-
                      HTTP headers that the agent sends when it connects, in this order. At
                      most 16.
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
                    maxItems: 16
                    type: array
                    x-kubernetes-list-type: atomic
                  heartbeatInterval:
                    description: |-
                      How often the agent sends a heartbeat, in hours, minutes and seconds;
                      from `1s` to `24h`. With `0s`, agents on WebSockets send none.
                      Default: `30s`.
                    maxLength: 32
                    minLength: 2
                    type: string
                    x-kubernetes-validations:
                    - message: "heartbeatInterval: must be hours, minutes and seconds such as 30s or 1m30s"
                      rule: self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$')
                    - message: "heartbeatInterval: must be at most 24h"
                      rule: "!self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$') || duration(self) <= duration('24h')"
                  proxy:
                    description: |-
                      The proxy through which the agent connects. If absent, the agent keeps
                      its current setting.
                    properties:
                      connectHeaders:
                        description: Headers of the CONNECT request, in this order. At most 16.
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
                        maxItems: 16
                        type: array
                        x-kubernetes-list-type: atomic
                      url:
                        description: |-
                          The URL of the proxy, such as `https://proxy.example.com:8443` or
                          `127.0.0.1:8443`. At most 2048 characters.
                        maxLength: 2048
                        minLength: 1
                        type: string
                        x-kubernetes-validations:
                        - message: "url: must be host and port or a URL such as https://proxy.example.com:8443, without user, path or fragment"
                          rule: self.matches('^([a-z0-9+]+://)?[^/?#@[:space:][:cntrl:]]+/?$')
                    required:
                    - url
                    type: object
                  tls:
                    description: |-
                      How the agent verifies the server. Default for `opamp`: with the CAs of
                      its system and, if the endpoint is this operator's own listener, with
                      the CA of the listener's certificate. Default for other destinations:
                      the agent keeps its current setting.
                    properties:
                      caFrom:
                        description: |-
                          The CA certificates that the agent trusts, in PEM format. When they
                          change, agents are offered the new ones at once. Set this field if a
                          proxy in front of the operator has a certificate from a private CA.
                          Default: the CAs of the agent's system and, for `opamp`, the CA of the
                          operator's own listener.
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
                      cipherSuites:
                        description: |-
                          The cipher suites for TLS 1.2 by their IANA names, at most 32.
                          Default: the agent's own.
                        items:
                          maxLength: 64
                          type: string
                        maxItems: 32
                        type: array
                        x-kubernetes-list-type: atomic
                      insecureSkipVerify:
                        description: |-
                          Whether the agent accepts any server certificate. An attacker between
                          the agent and the server can then read and change all messages.
                          Default: `false`.
                        type: boolean
                      maxVersion:
                        description: |-
                          The highest version of TLS: `1.2` or `1.3`.
                          Default: the agent's own.
                        enum:
                        - "1.2"
                        - "1.3"
                        type: string
                      minVersion:
                        description: |-
                          The lowest version of TLS: `1.2` or `1.3`.
                          Default: the agent's own.
                        enum:
                        - "1.2"
                        - "1.3"
                        type: string
                      systemCAs:
                        description: |-
                          Whether the agent also trusts the CAs of its system.

                          Possible values:
                          - `Ignored`: the agent trusts only the CAs in `caFrom`.
                          - `Trusted`: the agent trusts both.

                          Default: `Ignored` with `caFrom`, `Trusted` without.
                        enum:
                        - Ignored
                        - Trusted
                        type: string
                    type: object
                required:
                - endpoint
                type: object
              otherConnections:
                description: |-
                  Further destinations, at most 16, for agents with the capability
                  `AcceptsOtherConnectionSettings`. If you remove an entry, agents may
                  keep the destination.
                items:
                  description: A destination whose purpose the agent defines.
                  properties:
                    certificate:
                      description: The client certificate of the agent. If absent, the agent gets none.
                      properties:
                        secretRef:
                          description: |-
                            A Secret of this namespace of type `kubernetes.io/tls` with the keys
                            `tls.crt`, `tls.key` and, if a CA signed the certificate, `ca.crt`.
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
                        source:
                          description: |-
                            The source of the certificate.

                            Possible values:
                            - `Issued`: each agent gets its own certificate, as defined in
                              `spec.enrollment.certificates` of the fleet. An agent is offered these
                              settings only after its certificate is issued.
                            - `Secret`: all agents get the certificate in `secretRef`.
                            - `None`: agents use no certificate.
                          enum:
                          - Issued
                          - Secret
                          - None
                          type: string
                      required:
                      - source
                      type: object
                      x-kubernetes-validations:
                      - message: "secretRef: must be set if source is Secret, and only then"
                        rule: (self.source == 'Secret') == has(self.secretRef)
                    endpoint:
                      description: |-
                        A URL, host and port, or another address that the agent understands, of
                        at most 2048 characters. If absent, the agent keeps its current one.
                      maxLength: 2048
                      type: string
                    headers:
                      description: |-
                        HTTP headers that the agent sends when it connects, in this order. At
                        most 16.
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
                      maxItems: 16
                      type: array
                      x-kubernetes-list-type: atomic
                    name:
                      description: |-
                        The name by which the agent knows the destination, such as the name of
                        an exporter. It has 1 to 253 characters and is unique in this list.
                      maxLength: 253
                      minLength: 1
                      type: string
                    otherSettings:
                      additionalProperties:
                        maxLength: 1024
                        type: string
                      description: |-
                        Further settings that the agent defines: at most 32, each of at most
                        1024 characters. Do not use this field for secrets.
                      maxProperties: 32
                      type: object
                      x-kubernetes-map-type: atomic
                    proxy:
                      description: |-
                        The proxy through which the agent connects. If absent, the agent keeps
                        its current setting.
                      properties:
                        connectHeaders:
                          description: Headers of the CONNECT request, in this order. At most 16.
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
                          maxItems: 16
                          type: array
                          x-kubernetes-list-type: atomic
                        url:
                          description: |-
                            The URL of the proxy, such as `https://proxy.example.com:8443` or
                            `127.0.0.1:8443`. At most 2048 characters.
                          maxLength: 2048
                          minLength: 1
                          type: string
                          x-kubernetes-validations:
                          - message: "url: must be host and port or a URL such as https://proxy.example.com:8443, without user, path or fragment"
                            rule: self.matches('^([a-z0-9+]+://)?[^/?#@[:space:][:cntrl:]]+/?$')
                      required:
                      - url
                      type: object
                    tls:
                      description: |-
                        How the agent verifies the server. Default for `opamp`: with the CAs of
                        its system and, if the endpoint is this operator's own listener, with
                        the CA of the listener's certificate. Default for other destinations:
                        the agent keeps its current setting.
                      properties:
                        caFrom:
                          description: |-
                            The CA certificates that the agent trusts, in PEM format. When they
                            change, agents are offered the new ones at once. Set this field if a
                            proxy in front of the operator has a certificate from a private CA.
                            Default: the CAs of the agent's system and, for `opamp`, the CA of the
                            operator's own listener.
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
                        cipherSuites:
                          description: |-
                            The cipher suites for TLS 1.2 by their IANA names, at most 32.
                            Default: the agent's own.
                          items:
                            maxLength: 64
                            type: string
                          maxItems: 32
                          type: array
                          x-kubernetes-list-type: atomic
                        insecureSkipVerify:
                          description: |-
                            Whether the agent accepts any server certificate. An attacker between
                            the agent and the server can then read and change all messages.
                            Default: `false`.
                          type: boolean
                        maxVersion:
                          description: |-
                            The highest version of TLS: `1.2` or `1.3`.
                            Default: the agent's own.
                          enum:
                          - "1.2"
                          - "1.3"
                          type: string
                        minVersion:
                          description: |-
                            The lowest version of TLS: `1.2` or `1.3`.
                            Default: the agent's own.
                          enum:
                          - "1.2"
                          - "1.3"
                          type: string
                        systemCAs:
                          description: |-
                            Whether the agent also trusts the CAs of its system.

                            Possible values:
                            - `Ignored`: the agent trusts only the CAs in `caFrom`.
                            - `Trusted`: the agent trusts both.

                            Default: `Ignored` with `caFrom`, `Trusted` without.
                          enum:
                          - Ignored
                          - Trusted
                          type: string
                      type: object
                  required:
                  - name
                  type: object
                maxItems: 16
                type: array
                x-kubernetes-list-map-keys:
                - name
                x-kubernetes-list-type: map
              ownLogs:
                description: |-
                  Where agents with the capability `ReportsOwnLogs` send their own
                  logs. If you remove this field, agents may keep the destination.
                properties:
                  certificate:
                    description: The client certificate of the agent. If absent, the agent gets none.
                    properties:
                      secretRef:
                        description: |-
                          A Secret of this namespace of type `kubernetes.io/tls` with the keys
                          `tls.crt`, `tls.key` and, if a CA signed the certificate, `ca.crt`.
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
                      source:
                        description: |-
                          The source of the certificate.

                          Possible values:
                          - `Issued`: each agent gets its own certificate, as defined in
                            `spec.enrollment.certificates` of the fleet. An agent is offered these
                            settings only after its certificate is issued.
                          - `Secret`: all agents get the certificate in `secretRef`.
                          - `None`: agents use no certificate.
                        enum:
                        - Issued
                        - Secret
                        - None
                        type: string
                    required:
                    - source
                    type: object
                    x-kubernetes-validations:
                    - message: "secretRef: must be set if source is Secret, and only then"
                      rule: (self.source == 'Secret') == has(self.secretRef)
                  endpoint:
                    description: |-
                      The complete URL of an OTLP/HTTP receiver, with its path, such as
                      `https://otlp.example.com:4318/v1/metrics`. Agents may refuse `http`.
                      At most 2048 characters.
                    maxLength: 2048
                    minLength: 1
                    type: string
                    x-kubernetes-validations:
                    - message: "endpoint: must be an https or http URL with a path such as https://otlp.example.com:4318/v1/metrics, without user or fragment"
                      rule: self.matches('^https?://[^/?#@[:space:][:cntrl:]]+/[^#[:space:][:cntrl:]]*$')
                  headers:
                    description: |-
                      HTTP headers that the agent sends when it connects, in this order. At
                      most 16.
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
                    maxItems: 16
                    type: array
                    x-kubernetes-list-type: atomic
                  proxy:
                    description: |-
                      The proxy through which the agent connects. If absent, the agent keeps
                      its current setting.
                    properties:
                      connectHeaders:
                        description: Headers of the CONNECT request, in this order. At most 16.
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
                        maxItems: 16
                        type: array
                        x-kubernetes-list-type: atomic
                      url:
                        description: |-
                          The URL of the proxy, such as `https://proxy.example.com:8443` or
                          `127.0.0.1:8443`. At most 2048 characters.
                        maxLength: 2048
                        minLength: 1
                        type: string
                        x-kubernetes-validations:
                        - message: "url: must be host and port or a URL such as https://proxy.example.com:8443, without user, path or fragment"
                          rule: self.matches('^([a-z0-9+]+://)?[^/?#@[:space:][:cntrl:]]+/?$')
                    required:
                    - url
                    type: object
                  tls:
                    description: |-
                      How the agent verifies the server. Default for `opamp`: with the CAs of
                      its system and, if the endpoint is this operator's own listener, with
                      the CA of the listener's certificate. Default for other destinations:
                      the agent keeps its current setting.
                    properties:
                      caFrom:
                        description: |-
                          The CA certificates that the agent trusts, in PEM format. When they
                          change, agents are offered the new ones at once. Set this field if a
                          proxy in front of the operator has a certificate from a private CA.
                          Default: the CAs of the agent's system and, for `opamp`, the CA of the
                          operator's own listener.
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
                      cipherSuites:
                        description: |-
                          The cipher suites for TLS 1.2 by their IANA names, at most 32.
                          Default: the agent's own.
                        items:
                          maxLength: 64
                          type: string
                        maxItems: 32
                        type: array
                        x-kubernetes-list-type: atomic
                      insecureSkipVerify:
                        description: |-
                          Whether the agent accepts any server certificate. An attacker between
                          the agent and the server can then read and change all messages.
                          Default: `false`.
                        type: boolean
                      maxVersion:
                        description: |-
                          The highest version of TLS: `1.2` or `1.3`.
                          Default: the agent's own.
                        enum:
                        - "1.2"
                        - "1.3"
                        type: string
                      minVersion:
                        description: |-
                          The lowest version of TLS: `1.2` or `1.3`.
                          Default: the agent's own.
                        enum:
                        - "1.2"
                        - "1.3"
                        type: string
                      systemCAs:
                        description: |-
                          Whether the agent also trusts the CAs of its system.

                          Possible values:
                          - `Ignored`: the agent trusts only the CAs in `caFrom`.
                          - `Trusted`: the agent trusts both.

                          Default: `Ignored` with `caFrom`, `Trusted` without.
                        enum:
                        - Ignored
                        - Trusted
                        type: string
                    type: object
                required:
                - endpoint
                type: object
              ownMetrics:
                description: |-
                  Where agents with the capability `ReportsOwnMetrics` send their own
                  metrics. If you remove this field, agents may keep the destination.
                properties:
                  certificate:
                    description: The client certificate of the agent. If absent, the agent gets none.
                    properties:
                      secretRef:
                        description: |-
                          A Secret of this namespace of type `kubernetes.io/tls` with the keys
                          `tls.crt`, `tls.key` and, if a CA signed the certificate, `ca.crt`.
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
                      source:
                        description: |-
                          The source of the certificate.

                          Possible values:
                          - `Issued`: each agent gets its own certificate, as defined in
                            `spec.enrollment.certificates` of the fleet. An agent is offered these
                            settings only after its certificate is issued.
                          - `Secret`: all agents get the certificate in `secretRef`.
                          - `None`: agents use no certificate.
                        enum:
                        - Issued
                        - Secret
                        - None
                        type: string
                    required:
                    - source
                    type: object
                    x-kubernetes-validations:
                    - message: "secretRef: must be set if source is Secret, and only then"
                      rule: (self.source == 'Secret') == has(self.secretRef)
                  endpoint:
                    description: |-
                      The complete URL of an OTLP/HTTP receiver, with its path, such as
                      `https://otlp.example.com:4318/v1/metrics`. Agents may refuse `http`.
                      At most 2048 characters.
                    maxLength: 2048
                    minLength: 1
                    type: string
                    x-kubernetes-validations:
                    - message: "endpoint: must be an https or http URL with a path such as https://otlp.example.com:4318/v1/metrics, without user or fragment"
                      rule: self.matches('^https?://[^/?#@[:space:][:cntrl:]]+/[^#[:space:][:cntrl:]]*$')
                  headers:
                    description: |-
                      HTTP headers that the agent sends when it connects, in this order. At
                      most 16.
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
                    maxItems: 16
                    type: array
                    x-kubernetes-list-type: atomic
                  proxy:
                    description: |-
                      The proxy through which the agent connects. If absent, the agent keeps
                      its current setting.
                    properties:
                      connectHeaders:
                        description: Headers of the CONNECT request, in this order. At most 16.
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
                        maxItems: 16
                        type: array
                        x-kubernetes-list-type: atomic
                      url:
                        description: |-
                          The URL of the proxy, such as `https://proxy.example.com:8443` or
                          `127.0.0.1:8443`. At most 2048 characters.
                        maxLength: 2048
                        minLength: 1
                        type: string
                        x-kubernetes-validations:
                        - message: "url: must be host and port or a URL such as https://proxy.example.com:8443, without user, path or fragment"
                          rule: self.matches('^([a-z0-9+]+://)?[^/?#@[:space:][:cntrl:]]+/?$')
                    required:
                    - url
                    type: object
                  tls:
                    description: |-
                      How the agent verifies the server. Default for `opamp`: with the CAs of
                      its system and, if the endpoint is this operator's own listener, with
                      the CA of the listener's certificate. Default for other destinations:
                      the agent keeps its current setting.
                    properties:
                      caFrom:
                        description: |-
                          The CA certificates that the agent trusts, in PEM format. When they
                          change, agents are offered the new ones at once. Set this field if a
                          proxy in front of the operator has a certificate from a private CA.
                          Default: the CAs of the agent's system and, for `opamp`, the CA of the
                          operator's own listener.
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
                      cipherSuites:
                        description: |-
                          The cipher suites for TLS 1.2 by their IANA names, at most 32.
                          Default: the agent's own.
                        items:
                          maxLength: 64
                          type: string
                        maxItems: 32
                        type: array
                        x-kubernetes-list-type: atomic
                      insecureSkipVerify:
                        description: |-
                          Whether the agent accepts any server certificate. An attacker between
                          the agent and the server can then read and change all messages.
                          Default: `false`.
                        type: boolean
                      maxVersion:
                        description: |-
                          The highest version of TLS: `1.2` or `1.3`.
                          Default: the agent's own.
                        enum:
                        - "1.2"
                        - "1.3"
                        type: string
                      minVersion:
                        description: |-
                          The lowest version of TLS: `1.2` or `1.3`.
                          Default: the agent's own.
                        enum:
                        - "1.2"
                        - "1.3"
                        type: string
                      systemCAs:
                        description: |-
                          Whether the agent also trusts the CAs of its system.

                          Possible values:
                          - `Ignored`: the agent trusts only the CAs in `caFrom`.
                          - `Trusted`: the agent trusts both.

                          Default: `Ignored` with `caFrom`, `Trusted` without.
                        enum:
                        - Ignored
                        - Trusted
                        type: string
                    type: object
                required:
                - endpoint
                type: object
              ownTraces:
                description: |-
                  Where agents with the capability `ReportsOwnTraces` send their own
                  traces. If you remove this field, agents may keep the destination.
                properties:
                  certificate:
                    description: The client certificate of the agent. If absent, the agent gets none.
                    properties:
                      secretRef:
                        description: |-
                          A Secret of this namespace of type `kubernetes.io/tls` with the keys
                          `tls.crt`, `tls.key` and, if a CA signed the certificate, `ca.crt`.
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
                      source:
                        description: |-
                          The source of the certificate.

                          Possible values:
                          - `Issued`: each agent gets its own certificate, as defined in
                            `spec.enrollment.certificates` of the fleet. An agent is offered these
                            settings only after its certificate is issued.
                          - `Secret`: all agents get the certificate in `secretRef`.
                          - `None`: agents use no certificate.
                        enum:
                        - Issued
                        - Secret
                        - None
                        type: string
                    required:
                    - source
                    type: object
                    x-kubernetes-validations:
                    - message: "secretRef: must be set if source is Secret, and only then"
                      rule: (self.source == 'Secret') == has(self.secretRef)
                  endpoint:
                    description: |-
                      The complete URL of an OTLP/HTTP receiver, with its path, such as
                      `https://otlp.example.com:4318/v1/metrics`. Agents may refuse `http`.
                      At most 2048 characters.
                    maxLength: 2048
                    minLength: 1
                    type: string
                    x-kubernetes-validations:
                    - message: "endpoint: must be an https or http URL with a path such as https://otlp.example.com:4318/v1/metrics, without user or fragment"
                      rule: self.matches('^https?://[^/?#@[:space:][:cntrl:]]+/[^#[:space:][:cntrl:]]*$')
                  headers:
                    description: |-
                      HTTP headers that the agent sends when it connects, in this order. At
                      most 16.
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
                    maxItems: 16
                    type: array
                    x-kubernetes-list-type: atomic
                  proxy:
                    description: |-
                      The proxy through which the agent connects. If absent, the agent keeps
                      its current setting.
                    properties:
                      connectHeaders:
                        description: Headers of the CONNECT request, in this order. At most 16.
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
                        maxItems: 16
                        type: array
                        x-kubernetes-list-type: atomic
                      url:
                        description: |-
                          The URL of the proxy, such as `https://proxy.example.com:8443` or
                          `127.0.0.1:8443`. At most 2048 characters.
                        maxLength: 2048
                        minLength: 1
                        type: string
                        x-kubernetes-validations:
                        - message: "url: must be host and port or a URL such as https://proxy.example.com:8443, without user, path or fragment"
                          rule: self.matches('^([a-z0-9+]+://)?[^/?#@[:space:][:cntrl:]]+/?$')
                    required:
                    - url
                    type: object
                  tls:
                    description: |-
                      How the agent verifies the server. Default for `opamp`: with the CAs of
                      its system and, if the endpoint is this operator's own listener, with
                      the CA of the listener's certificate. Default for other destinations:
                      the agent keeps its current setting.
                    properties:
                      caFrom:
                        description: |-
                          The CA certificates that the agent trusts, in PEM format. When they
                          change, agents are offered the new ones at once. Set this field if a
                          proxy in front of the operator has a certificate from a private CA.
                          Default: the CAs of the agent's system and, for `opamp`, the CA of the
                          operator's own listener.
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
                      cipherSuites:
                        description: |-
                          The cipher suites for TLS 1.2 by their IANA names, at most 32.
                          Default: the agent's own.
                        items:
                          maxLength: 64
                          type: string
                        maxItems: 32
                        type: array
                        x-kubernetes-list-type: atomic
                      insecureSkipVerify:
                        description: |-
                          Whether the agent accepts any server certificate. An attacker between
                          the agent and the server can then read and change all messages.
                          Default: `false`.
                        type: boolean
                      maxVersion:
                        description: |-
                          The highest version of TLS: `1.2` or `1.3`.
                          Default: the agent's own.
                        enum:
                        - "1.2"
                        - "1.3"
                        type: string
                      minVersion:
                        description: |-
                          The lowest version of TLS: `1.2` or `1.3`.
                          Default: the agent's own.
                        enum:
                        - "1.2"
                        - "1.3"
                        type: string
                      systemCAs:
                        description: |-
                          Whether the agent also trusts the CAs of its system.

                          Possible values:
                          - `Ignored`: the agent trusts only the CAs in `caFrom`.
                          - `Trusted`: the agent trusts both.

                          Default: `Ignored` with `caFrom`, `Trusted` without.
                        enum:
                        - Ignored
                        - Trusted
                        type: string
                    type: object
                required:
                - endpoint
                type: object
            type: object
            x-kubernetes-validations:
            - message: set at least one of opamp, ownMetrics, ownTraces, ownLogs and otherConnections
              rule: >-
                has(self.opamp) || has(self.ownMetrics) || has(self.ownTraces) ||
                has(self.ownLogs) || has(self.otherConnections)
            - message: a destination can use the certificate source Issued only if opamp uses it, too
              rule: >-
                has(self.opamp) && has(self.opamp.certificate) && self.opamp.certificate.source
                == 'Issued' || !( has(self.ownMetrics) && has(self.ownMetrics.certificate) &&
                self.ownMetrics.certificate.source == 'Issued' || has(self.ownTraces) &&
                has(self.ownTraces.certificate) && self.ownTraces.certificate.source == 'Issued' ||
                has(self.ownLogs) && has(self.ownLogs.certificate) && self.ownLogs.certificate.source ==
                'Issued' || has(self.otherConnections) && self.otherConnections.exists(c,
                has(c.certificate) && c.certificate.source == 'Issued'))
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
        title: ConnectionSettings
        type: object
    served: true
    storage: true
    subresources:
      status: {}
