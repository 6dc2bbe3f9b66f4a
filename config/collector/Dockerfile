# A collector and its OpAMP supervisor in one image. Each official image contains only one of them.
#   docker build -t supervised-collector:0.149.0 config/collector
# Mount supervisor.yaml in /etc/opamp, and a writable folder at its storage.directory.
ARG VERSION=0.149.0
FROM docker.io/otel/opentelemetry-collector-opampsupervisor:${VERSION} AS supervisor

FROM docker.io/otel/opentelemetry-collector-contrib:${VERSION}
COPY --from=supervisor /usr/local/bin/opampsupervisor /opampsupervisor
USER 10001:10001
ENTRYPOINT ["/opampsupervisor"]
CMD ["--config", "/etc/opamp/supervisor.yaml"]
