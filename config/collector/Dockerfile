# A collector and the supervisor in one image. Build the operator's image first, because it contains the supervisor.
#   docker build -t supervised-collector:0.149.0 config/collector
# Mount supervisor.yaml in /etc/opamp, and a writable folder at its storage.directory.
ARG SUPERVISOR_IMAGE=localhost/opamp-operator:0.1.0
ARG COLLECTOR_IMAGE=docker.io/otel/opentelemetry-collector-contrib:0.149.0
FROM ${SUPERVISOR_IMAGE} AS supervisor

FROM ${COLLECTOR_IMAGE}
COPY --from=supervisor /opamp-supervisor /opamp-supervisor
COPY --from=supervisor /licenses /licenses/opamp-supervisor
USER 10001:10001
ENTRYPOINT ["/opamp-supervisor"]
CMD ["--config", "/etc/opamp/supervisor.yaml"]
