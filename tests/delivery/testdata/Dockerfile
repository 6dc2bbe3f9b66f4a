# The images of the pod test. images.sh provides the programs.
FROM scratch AS agents
COPY agents /
ENTRYPOINT ["/agents"]

FROM scratch AS pause
COPY busybox /sleep
ENTRYPOINT ["/sleep", "86400"]

# These two have the same paths as the official images. The official supervisor image is based on Alpine, which has cp and kill.
FROM scratch AS supervisor
COPY busybox /bin/cp
COPY busybox /bin/kill
COPY opampsupervisor /usr/local/bin/

FROM scratch AS collector
COPY otelcol-contrib /
