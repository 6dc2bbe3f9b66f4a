# Uses each part of a revision, and each feature of templates. Add new ones here; never change the existing ones.
fleet:
  selector: {}
  remoteConfigs:
  - name: plain
  - name: template
  - name: windows
    selector: {matchAttributes: {os.type: windows}}
  connectionSettings: {name: edge}
  packages: [{name: otelcol}]
remoteConfigs:
  plain:
    files:
    - {name: b.yaml, contentType: text/yaml, role: instance, body: "a: 1\r\nü: {{ stays }}\n\n"}
    - name: a.json
      bodyFrom: {secretKeyRef: {name: backend, key: file}}
  windows:
    files: [{name: windows.yaml, body: "not for this agent"}]
  template:
    template: Jinja
    values:
    - name: token
      valueFrom: {secretKeyRef: {name: backend, key: token}}
    files:
    - name: template.txt
      body: |
        {# a comment #}uid: {{ agent.uid }}
        joined: {{ agent.attributes["os.type"] ~ "/" ~ agent.attributes["service.name"] }}
        default: {{ agent.attributes.missing | default("none") }}
        json: {{ values.token | tojson }}
        trimmed: {{ values.token | trim | upper }} {{ "ÄB" | lower }} {{ values.token | trim | replace("$", "$$") }}
        indented:
          {{ "one\ntwo\n\nthree" | indent(2) }}
        {% if agent.attributes["os.type"] in ["linux", "darwin"] and agent.attributes.missing is undefined %}
        unix: {{ "yes" if agent.attributes["service.name"] is startingwith("otel") else "no" }}
        {% elif not true %}never{% else %}
        other
        {% endif -%}
        truth: {{ 1 < 2 }} {{ "a" is endingwith("b") }} {{ 1.50 }}
        {% raw %}{{ raw }}{% endraw %}
connectionSettings:
  edge:
    opamp:
      endpoint: wss://opamp.example.com/v1/opamp
      heartbeatInterval: 45s
      headers:
      - {name: X-Site, value: one}
      - name: Authorization
        valueFrom: {secretKeyRef: {name: backend, key: header}}
      tls: {minVersion: "1.3"}
      proxy: {url: "https://proxy.example.com:8443"}
    ownMetrics:
      endpoint: https://otlp.example.com/v1/metrics
      headers:
      - name: Authorization
        valueFrom: {secretKeyRef: {name: backend, key: header}}
    ownTraces: {endpoint: https://otlp.example.com/v1/traces}
    ownLogs: {endpoint: https://otlp.example.com/v1/logs}
    otherConnections:
    - {name: kafka, endpoint: "kafka:9092", otherSettings: {topic: logs, acks: all}}
packages:
  otelcol:
    version: 0.150.0
    artifacts:
    - selector: {matchAttributes: {os.type: linux}}
      url: https://downloads.example.com/otelcol.tar.gz
      sha256: 5861314d7fccb39c2192173240eab44fa35ca66426201ca2acd0630a6258dd51
      headers:
      - name: Authorization
        valueFrom: {secretKeyRef: {name: backend, key: header}}
secret:
  file: '{"from": "a Secret"}'
  token: " a$<b>&'\"ü\n"
  header: Bearer token
