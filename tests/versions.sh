# shellcheck shell=bash disable=SC2034
# The versions of the programs that programs.sh provides, and their folders. Other scripts source this file.

# The oldest supported Kubernetes. Without conda-forge, tests/controlplane builds a recent one from source.
kubernetes_version=1.32.3
# kubectl 1.32 cannot read YAML that begins with a brace, which the tests use.
kubectl_version=1.33.4
helm_version=4.2.0
actionlint_version=1.7.12
# The Go module of Prometheus 3.13.7.
prometheus_version=0.313.7

# The cache is outside the repository, so that all clones share it.
cache=${XDG_CACHE_HOME:-$HOME/.cache}/opamp-operator
# Packages from conda-forge. The file `complete` appears last.
downloaded=$cache/tools-$kubernetes_version-$kubectl_version-$helm_version-$actionlint_version
# Programs that were built from Go modules.
built=$cache/bin
