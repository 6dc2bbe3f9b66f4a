#!/usr/bin/env bash
# Measures what a heartbeat and an idle agent cost the operator, and opamp-go's server. Absolute times differ between
# machines, so a row compares the server with one that only returns what it reads. Both run at once on the same core.
#   OPAMP_OPERATOR_BIN   the operator
#   BENCH_BIN            the folder with `echo`, `load` and `opamp-go-server`
#   ROWS                 runs only the rows whose name contains this text, such as TLS, opamp-go or 32
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
[ "$(nproc)" -ge 2 ] || { echo "this needs two cores" >&2; exit 1; }
. tests/bench/cluster.sh
ulimit -Sn hard
work=$(mktemp -d "${TMPDIR:-/tmp}/opamp-bench.XXXXXX")
plane='' servers=()
stop() {
  if [ ${#servers[@]} != 0 ]; then
    kill "${servers[@]}" 2> /dev/null || true
    wait "${servers[@]}" 2> /dev/null || true
  fi
  [ -z "$plane" ] || tests/controlplane/down.sh "$plane"
  plane='' servers=()
}
trap 'stop; rm -rf "$work"' EXIT

# In all rows, at most 500 agents get an Agent object, so that the result is the cost of a connection and its session.
objects=500

# Each row gets a new cluster. An operator that lists Agents at its start frees memory afterwards. Connections would
# reuse that memory, and would appear to cost less than they do.
start_cluster() {
  start_empty_cluster "$work/cluster.log"
  # Only agents that send a description join the fleet and get its 16 kB.
  "$KUBECTL" apply -f - > /dev/null << YAML
apiVersion: opamp.dev/v1alpha1
kind: RemoteConfig
metadata: {name: base, namespace: telemetry}
spec:
  files:
  - {name: base.yaml, contentType: text/yaml, body: "padding: $(head -c 16000 /dev/zero | tr '\0' x)"}
---
apiVersion: opamp.dev/v1alpha1
kind: AgentFleet
metadata: {name: edge, namespace: telemetry}
spec: {selector: {}, enrollment: {methods: [Anonymous]}, remoteConfigs: [{name: base}]}
YAML
}

# Starts a server on core 0, and waits until a URL answers. Sets $pid.
start() { # URL, command…
  taskset -c 0 "${@:2}" 2> "$work/server.log" &
  pid=$!
  servers+=("$pid")
  until curl --noproxy '*' -so /dev/null "$1"; do
    kill -0 "$pid" 2> /dev/null || { tail -n 15 "$work/server.log" >&2; exit 1; }
    sleep 0.2
  done
}

start_operator() { # flag…
  start_cluster
  admin=http://127.0.0.1:$((port + 2))
  start "$admin/readyz" "$OPAMP_OPERATOR_BIN" run --listen "127.0.0.1:$port" --admin-listen "${admin#http://}" \
    --namespace opamp-system --namespaces telemetry --anonymous-namespaces telemetry \
    --message-rate 10000000 --message-burst 10000000 --write-burst 100000 "$@"
  # The controllers start after the operator is ready. Their memory does not depend on the number of agents.
  "$KUBECTL" -n telemetry wait --for condition=Ready agentfleet/edge > /dev/null
  curl --noproxy '*' -sfo /dev/null --retry 10 --retry-delay 1 "$admin/readyz"
}

# Starts the server of a row. Sets $target, the arguments with which `load` reaches it, and $idle, the seconds that it
# needs to come to rest after agents have connected.
start_server() { # plain, tls or opamp-go; flag of the operator…
  local ca=()
  port=$((11000 + RANDOM % 8000)) admin='' idle=15
  case $1 in
    plain) start_operator --plaintext "${@:2}" ;;
    tls)
      start_operator --server-names localhost "${@:2}"
      "$KUBECTL" -n opamp-system get configmap opamp-ca -o 'jsonpath={.data.ca\.crt}' > "$work/ca.crt"
      ca=(--ca "$work/ca.crt")
      ;;
    opamp-go)
      start "http://127.0.0.1:$port" "$BENCH_BIN/opamp-go-server" -listen "127.0.0.1:$port"
      idle=3
      ;;
  esac
  target=(--address "127.0.0.1:$port" --pid "$pid" "${ca[@]}")
}

# Writes that still wait would count as the memory of idle agents.
warn_of_waiting_writes() {
  [ -n "$admin" ] || return 0
  curl --noproxy '*' -sf "$admin/metrics" | grep -x 'opamp_operator_agent_writes_waiting 0' > /dev/null \
    || echo "the next row is not valid: the operator has not written all Agent objects in $idle s" >&2
}

load() { taskset -c 1 "$BENCH_BIN/load" "$@"; }
is_selected() { [[ ${1,,} == *"${rows,,}"* ]]; }
print_row() { printf '%-38s %7s %15s %18s\n' "$@"; }

# The agents send only heartbeats. Without a description they have no fleet.
heartbeats() { # name, agents, transport, server
  local name=$1 agents=$2 transport=$3 echo_pid echo_load server_load cpu memory
  is_selected "$name" || return 0
  start_server "$4" --max-unmatched-agents $objects
  # The operator waits ten seconds for a description before it writes an object.
  [ -z "$admin" ] || idle=20
  taskset -c 0 "$BENCH_BIN/echo" "127.0.0.1:$((port + 1))" &
  echo_pid=$!
  servers+=("$echo_pid")
  timeout 5 bash -c "until : > /dev/tcp/127.0.0.1/$((port + 1)); do sleep 0.05; done" 2> /dev/null
  load --transport echo --address "127.0.0.1:$((port + 1))" --pid $echo_pid --agents "$agents" --idle $idle > "$work/echo" &
  echo_load=$!
  load --transport "$transport" "${target[@]}" --agents "$agents" --idle $idle > "$work/server" &
  server_load=$!
  # The operator accepts 1,000 connections per second.
  sleep $((idle - 2 + agents / 1000))
  warn_of_waiting_writes
  wait $echo_load
  wait $server_load
  read -r cpu memory < <(paste -d ' ' "$work/server" "$work/echo" | awk '{ printf "%.2f %.2f\n", $1 / $3, $2 / 1000 }')
  print_row "$name" "$agents" "$cpu" "$memory"
  stop
}

# Each agent sends 32 kB and receives 16 kB. A first group warms the server up, and takes all Agent objects.
large_messages() { # name, server
  local name=$1 agents=1000 bytes
  is_selected "$name" || return 0
  start_server "$2" --max-agents $objects
  bytes=$(load --transport websocket "${target[@]}" --agents $agents --idle $idle --large-messages --first-group $objects)
  print_row "$name" $agents - "$(awk '{ printf "%.2f", $1 / 1000 }' <<< "$bytes")"
  stop
}

rows=${ROWS:-}
tests/controlplane/build.sh
print_row '' agents 'CPU, echo = 1' 'kB per idle agent'
heartbeats 'WebSocket' 1000 websocket plain
heartbeats 'WebSocket, many agents' 10000 websocket plain
heartbeats 'WebSocket over TLS' 1000 websocket tls
heartbeats 'HTTP' 1000 http plain
heartbeats 'opamp-go: WebSocket' 1000 websocket opamp-go
large_messages 'after 32 kB in, 16 kB out' plain
large_messages 'after 32 kB in, 16 kB out, over TLS' tls
large_messages 'opamp-go: after 32 kB in, 16 kB out' opamp-go
