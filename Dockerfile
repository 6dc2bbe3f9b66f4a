# The project's image: the operator and the supervisor as static binaries, their licence, and that of the glibc in them.
#   docker build -t localhost/opamp-operator:0.1.0 .
# After `make dist`, the option `--build-context binary=dist` uses those binaries and skips the first two stages.
FROM docker.io/library/rust:1.95.0-bookworm@sha256:6258907abe69656e41cd992e0b705cdcfabcbbe3db374f92ed2d47121282d4a1 AS build
WORKDIR /src
COPY . .
RUN make dist

FROM scratch AS binary
COPY --from=build /src/dist/ /

FROM scratch
LABEL org.opencontainers.image.title=opamp-operator org.opencontainers.image.licenses="Apache-2.0 AND LGPL-2.1-or-later"
COPY --from=binary /licenses /licenses
COPY --from=binary /opamp-operator /opamp-operator
# An init container copies it into the pod of an agent: /opamp-supervisor copy-to DIRECTORY
COPY --from=binary /opamp-supervisor /opamp-supervisor
USER 65532:65532
ENTRYPOINT ["/opamp-operator"]
CMD ["run"]
