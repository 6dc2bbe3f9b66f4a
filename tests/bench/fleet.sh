#!/usr/bin/env bash
# Measures how fast the status and the rollouts of a fleet follow its agents. The agents, the replicas, the API server
# and etcd share this machine.
#   OPAMP_OPERATOR_BIN   the operator
#   BENCH_BIN            the folder with `fleet`
#   ROWS                 runs only the fleets whose name contains this text, such as "fleet of 1,000"
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. tests/bench/cluster.sh
ulimit -Sn hard
work=$(mktemp -d "${TMPDIR:-/tmp}/opamp-bench.XXXXXX")
plane=''
stop() {
  [ -z "$plane" ] || tests/controlplane/down.sh "$plane"
  plane=''
}
trap 'stop; rm -rf "$work"' EXIT

measure() { # name, replicas, agents, agents per connection, flag of the operator…
  local rows=${ROWS:-}
  [[ ${1,,} == *"${rows,,}"* ]] || return 0
  start_empty_cluster "$work/cluster.log"
  printf '\n%s, %s replicas %s\n' "$1" "$2" "${*:5}"
  "$BENCH_BIN/fleet" --operator "$OPAMP_OPERATOR_BIN" --log "$work/operator.log" \
    --replicas "$2" --agents "$3" --per-connection "$4" -- "${@:5}" \
    | while IFS=$'\t' read -r name value; do printf '  %-70s %9s\n' "$name" "$value"; done \
    || { tail -n 15 "$work/operator.log" >&2; exit 1; }
  stop
}

tests/controlplane/build.sh
measure 'fleet of 1,000 behind gateways' 2 1000 100
measure 'fleet of 10,000 behind gateways' 2 10000 100
measure 'fleet of 10,000 on their own connections' 2 10000 1
measure 'fleet of 100,000 behind gateways' 4 100000 100 \
  --max-connections=30000 --handshake-rate=20 --max-agents=1000 --write-rate=5 --write-burst=20
