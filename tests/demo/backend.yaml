# A collector that takes the metrics of the others, and drops them. demo.sh fills in the address.
receivers:
  otlp: {protocols: {http: {endpoint: "BACKEND"}}}
exporters:
  nop: {}
service:
  telemetry: {metrics: {level: none}}
  pipelines:
    metrics: {receivers: [otlp], exporters: [nop]}
