# The krew manifest of `kubectl opamp`. For a release, manifest.sh fills in version, URL and checksums.
apiVersion: krew.googlecontainertools.github.com/v1alpha2
kind: Plugin
metadata:
  name: opamp
spec:
  version: $VERSION
  homepage: $PROJECT
  shortDescription: Inspect and manage fleets of telemetry agents
  description: |
    Shows the fleets and agents of opamp-operator, checks manifests without a
    cluster, enrolls and approves agents, and controls rollouts.
  platforms:
  - selector: {matchLabels: {os: linux, arch: amd64}}
    uri: $PROJECT/releases/download/$VERSION/kubectl-opamp-linux-amd64.tar.gz
    sha256: $SHA256(kubectl-opamp-linux-amd64.tar.gz)
    bin: kubectl-opamp
  - selector: {matchLabels: {os: linux, arch: arm64}}
    uri: $PROJECT/releases/download/$VERSION/kubectl-opamp-linux-arm64.tar.gz
    sha256: $SHA256(kubectl-opamp-linux-arm64.tar.gz)
    bin: kubectl-opamp
  - selector: {matchLabels: {os: darwin, arch: amd64}}
    uri: $PROJECT/releases/download/$VERSION/kubectl-opamp-darwin-amd64.tar.gz
    sha256: $SHA256(kubectl-opamp-darwin-amd64.tar.gz)
    bin: kubectl-opamp
  - selector: {matchLabels: {os: darwin, arch: arm64}}
    uri: $PROJECT/releases/download/$VERSION/kubectl-opamp-darwin-arm64.tar.gz
    sha256: $SHA256(kubectl-opamp-darwin-arm64.tar.gz)
    bin: kubectl-opamp
