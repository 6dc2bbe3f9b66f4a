#!/usr/bin/env bash
# Compares our supervisor with the official one, and fails if ours misses a target.
#   OPAMP_OPERATOR_BIN     the operator
#   OPAMP_SUPERVISOR_BIN   our supervisor
#   BENCH_BIN              the folder with `supervisors`
#   ROWS                   runs only if this text is a part of the word "supervisors"
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
rows=${ROWS:-}
[[ supervisors == *"${rows,,}"* ]] || exit 0
. tests/bench/cluster.sh
work=$(mktemp -d "${TMPDIR:-/tmp}/opamp-bench.XXXXXX")
plane='' operator=''
stop() {
  [ -z "$operator" ] || { kill "$operator" && wait "$operator"; } 2> /dev/null || true
  [ -z "$plane" ] || tests/controlplane/down.sh "$plane"
  rm -rf "$work"
}
trap stop EXIT

tests/controlplane/build.sh
collector=$(tests/e2e/clients.sh collector)
eval "$collector"
start_empty_cluster "$work/cluster.log"
port=$((11000 + RANDOM % 8000))
"$OPAMP_OPERATOR_BIN" run --listen "127.0.0.1:$port" --admin-listen "127.0.0.1:$((port + 1))" --server-names localhost \
  --namespace opamp-system --namespaces telemetry --anonymous-namespaces telemetry 2> "$work/operator.log" &
operator=$!
curl --noproxy '*' -sfo /dev/null --retry 60 --retry-delay 1 --retry-connrefused "http://127.0.0.1:$((port + 1))/readyz" \
  || { tail -n 15 "$work/operator.log" >&2; exit 1; }
"$KUBECTL" -n opamp-system get configmap opamp-ca -o 'jsonpath={.data.ca\.crt}' > "$work/ca.crt"

NO_PROXY=localhost,127.0.0.0/8 "$BENCH_BIN/supervisors" --folder "$work" \
  --ours "$OPAMP_SUPERVISOR_BIN" --official "$OPAMP_TEST_COLLECTOR/opampsupervisor" \
  --collector "$OPAMP_TEST_COLLECTOR/otelcol-contrib" --endpoint "wss://localhost:$port/v1/opamp" --ca "$work/ca.crt" \
  || { tail -n 10 "$work"/*/log >&2; exit 1; }
