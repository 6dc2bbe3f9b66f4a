# The executable of the agents, with one file for each platform. Replace the URLs and
# hashes, then add `packages: [{name: otelcol}]` to the spec of a fleet.
apiVersion: opamp.dev/v1alpha1
kind: AgentPackage
metadata:
  name: otelcol
  namespace: telemetry
spec:
  version: 0.150.0
  artifacts:
  - selector:
      matchAttributes: {os.type: linux, host.arch: amd64}
    url: https://downloads.example.com/otelcol_0.150.0_linux_amd64.tar.gz
    sha256: 5861314d7fccb39c2192173240eab44fa35ca66426201ca2acd0630a6258dd51
  - selector:
      matchAttributes: {os.type: linux, host.arch: arm64}
    url: https://downloads.example.com/otelcol_0.150.0_linux_arm64.tar.gz
    sha256: f69162950f235e3cdbbad33f1f912d1a504be90d8a37d002c735d6f3e3882265
