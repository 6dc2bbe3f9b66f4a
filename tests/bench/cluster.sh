# shellcheck shell=bash
# Sourced by the benchmarks.

# Starts an API server with the CRDs and two namespaces. Sets $plane, the folder to stop it with.
start_empty_cluster() { # log file
  local exports namespace
  exports=$(CP_KCM=0 CP_MANIFESTS=$PWD/crds tests/controlplane/up.sh 2> "$1") || { cat "$1" >&2; exit 1; }
  eval "$exports"
  # shellcheck disable=SC2034 # The caller reads it.
  plane=$CP_DIR
  "$KUBECTL" wait --for condition=Established crd --all > /dev/null
  for namespace in telemetry opamp-system; do "$KUBECTL" create namespace "$namespace" > /dev/null; done
}
