#!/usr/bin/env bash
# Measures what a heartbeat and an idle agent cost the operator. Absolute times differ between machines, so each row
# compares the operator with a server that only returns what it reads. Both run at the same time on the same core.
#   OPAMP_OPERATOR_BIN   the operator
#   BENCH_BIN            the folder with `echo` and `load`
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
[ "$(nproc)" -ge 2 ] || { echo "this needs two cores" >&2; exit 1; }
ulimit -n "$(ulimit -Hn)"
work=$(mktemp -d "${TMPDIR:-/tmp}/opamp-bench.XXXXXX")
plane='' servers=()
stop() {
  [ ${#servers[@]} = 0 ] || kill "${servers[@]}" 2> /dev/null || true
  wait "${servers[@]}" 2> /dev/null || true
  [ -z "$plane" ] || tests/controlplane/down.sh "$plane"
  plane='' servers=()
}
trap 'stop; rm -rf "$work"' EXIT

# Each row gets a new cluster. An operator that lists Agents at its start frees memory afterwards. Connections would
# reuse that memory, and would appear to cost less than they do.
start_cluster() {
  local exports namespace
  exports=$(CP_KCM=0 CP_MANIFESTS=$PWD/crds tests/controlplane/up.sh 2> "$work/cluster.log") \
    || { cat "$work/cluster.log" >&2; exit 1; }
  eval "$exports"
  plane=$CP_DIR
  "$KUBECTL" wait --for condition=Established crd --all > /dev/null
  for namespace in telemetry opamp-system; do "$KUBECTL" create namespace "$namespace" > /dev/null; done
  "$KUBECTL" apply -f - > /dev/null << 'YAML'
apiVersion: opamp.dev/v1alpha1
kind: AgentFleet
metadata: {name: edge, namespace: telemetry}
spec: {selector: {}, enrollment: {methods: [Anonymous]}}
YAML
}

# Starts both servers on core 0 and the agents of both on core 1.
measure() { # name, agents, transport, flag of the operator…
  local name=$1 agents=$2 transport=$3 ca=() port=$((20000 + RANDOM % 9000))
  # The agents send no description, so only 500 of them get an Agent object. The operator gets time to write these.
  local idle=20
  shift 3
  start_cluster
  taskset -c 0 "$BENCH_BIN/echo" 127.0.0.1:$port &
  servers+=($!)
  taskset -c 0 "$OPAMP_OPERATOR_BIN" run --listen 127.0.0.1:$((port + 1)) --admin-listen 127.0.0.1:$((port + 2)) \
    --namespace opamp-system --namespaces telemetry --anonymous-namespaces telemetry \
    --message-rate 10000000 --message-burst 10000000 --write-burst 100000 "$@" 2> "$work/operator.log" &
  servers+=($!)
  until curl -sfo /dev/null "http://127.0.0.1:$((port + 2))/readyz"; do
    kill -0 "${servers[1]}" 2> /dev/null || { tail -n 15 "$work/operator.log" >&2; exit 1; }
    sleep 0.2
  done
  # The controllers start after the operator is ready. Their memory does not depend on the number of agents.
  "$KUBECTL" -n telemetry wait --for jsonpath='{.status.observedGeneration}'=1 agentfleet/edge > /dev/null
  if [ "$1" != --plaintext ]; then
    "$KUBECTL" -n opamp-system get configmap opamp-ca -o 'jsonpath={.data.ca\.crt}' > "$work/ca.crt"
    ca=(--ca "$work/ca.crt")
  fi
  taskset -c 1 "$BENCH_BIN/load" --transport echo --address 127.0.0.1:$port --pid "${servers[0]}" \
    --agents "$agents" --idle $idle > "$work/echo" &
  local echo_load=$!
  taskset -c 1 "$BENCH_BIN/load" --transport "$transport" --address 127.0.0.1:$((port + 1)) --pid "${servers[1]}" \
    --agents "$agents" --idle $idle "${ca[@]}" > "$work/operator" &
  local load=$!
  # The operator accepts 1,000 connections per second.
  sleep $((idle - 2 + agents / 1000))
  curl -sf "http://127.0.0.1:$((port + 2))/metrics" | grep -x 'opamp_operator_agent_writes_waiting 0' > /dev/null \
    || echo "the next row is not valid: the operator has not written all Agent objects in $idle s" >&2
  wait $echo_load
  wait $load
  paste -d ' ' "$work/operator" "$work/echo" | awk -v name="$name" -v agents="$agents" \
    '{ printf "%-22s %7d %18.2f %18.2f\n", name, agents, $1 / $3, $2 / 1000 }'
  stop
}

tests/controlplane/build.sh
printf '%-22s %7s %18s %18s\n' '' agents 'CPU, echo = 1' 'kB per idle agent'
measure 'WebSocket' 1000 websocket --plaintext
measure 'WebSocket' 10000 websocket --plaintext
measure 'WebSocket over TLS' 1000 websocket --server-names localhost
measure 'HTTP' 1000 http --plaintext
