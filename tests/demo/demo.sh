#!/usr/bin/env bash
# Shows what the operator does, step by step, and checks that each step shows what it should.
#   ONCE=1             exit after the last step: 0 if every step did, else 1; otherwise it runs on until Ctrl-C
#   CLUSTER=context    use the cluster of this kubeconfig context instead of a local control plane
#   OPAMP_OPERATOR_BIN the operator to show, instead of one that is downloaded or built here
#   OPAMP_SUPERVISOR_BIN the same for the supervisor
#   OPAMP_RELEASE_URL  where to download them; the default is the GitHub release of the tag that is checked out
# It leaves nothing behind: processes, files and, in a cluster of yours, objects are removed at the end.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
cd "$root"
work=$(mktemp -d "${TMPDIR:-/tmp}/opamp-demo.XXXXXX")
operator_pid='' agents_pid='' collector_pids='' plane='' touched_cluster=''

bold='' dim='' green='' red='' plain=''
if [ -t 1 ]; then bold=$'\e[1m' dim=$'\e[2m' green=$'\e[32m' red=$'\e[31m' plain=$'\e[0m'; fi

number=0
step() { # title, explanation
  number=$((number + 1))
  printf '\n%s%d. %s%s\n' "$bold" "$number" "$1" "$plain"
  [ $# -lt 2 ] || fold -s -w 96 <<< "$2" | sed -E 's/^/   /; s/ +$//'
}
good() { printf '   %s✓ %s%s\n' "$green" "$1" "$plain"; }
fail() {
  printf '   %s✗ %s%s\n' "$red" "$1" "$plain" >&2
  if [ -s "$work/operator.log" ]; then
    printf '   The last lines of the operator:\n' >&2
    tail -n 15 "$work/operator.log" >&2
  fi
  exit 1
}
show() { # command…: prints it, and at most eight lines of what it prints
  local word words=()
  for word in "${@/#$KUBECTL/kubectl}"; do
    if [[ $word =~ ^[[:alnum:]_./:=,@-]+$ ]]; then words+=("$word"); else words+=("${word@Q}"); fi
  done
  printf '   %s$ %s%s\n' "$dim" "${words[*]}" "$plain"
  "$@" > "$work/shown" 2>&1 || true
  sed -n '1,8s/^/     /p' "$work/shown"
  local more=$(($(wc -l < "$work/shown") - 8))
  [ $more -le 0 ] || printf '     … and %d more\n' "$more"
}
# Waits until a command succeeds; what it printed last is told when it never does.
expect() { # what, seconds, command…
  local what=$1 end=$((SECONDS + $2)) seen
  shift 2
  until seen=$("$@" 2>&1); do
    [ -z "$operator_pid" ] || kill -0 "$operator_pid" 2> /dev/null || fail "the operator ended"
    [ $SECONDS -lt $end ] || fail "$what (last seen: ${seen:-nothing})"
    sleep 0.3
  done
  good "$what"
}
k() { "$KUBECTL" -n telemetry "$@"; }
field_is() { # object, jsonpath, value
  local value
  value=$(k get "$1" -o "jsonpath=$2")
  echo "$value"
  [ "$value" = "$3" ]
}
# The agents' program takes commands and answers each with one line of JSON.
ask_agents() { # command
  local reply
  echo "$1" >&7
  while IFS= read -r -t 60 reply <&8; do
    case $reply in *'"reply"'*) break ;; esac
  done
  echo "$reply"
  case $reply in *'"ok":true'*) ;; *) return 1 ;; esac
}

finish() {
  local code=$?
  trap '' INT TERM
  [ $code = 0 ] || [ $code = 130 ] || printf '\n%sThe demo failed.%s\n' "$red" "$plain" >&2
  printf '\nCleaning up …\n'
  exec 7>&- 2> /dev/null || true # the end of their input stops the agents
  for pid in $collector_pids $agents_pid $operator_pid; do
    kill -TERM "$pid" 2> /dev/null || continue
    for _ in $(seq 100); do kill -0 "$pid" 2> /dev/null || break; sleep 0.1; done
    kill -KILL "$pid" 2> /dev/null || true
    wait "$pid" 2> /dev/null || true
  done
  if [ -n "$touched_cluster" ]; then
    "$KUBECTL" delete --ignore-not-found -f crds > /dev/null || true # and with them every fleet and agent
    "$KUBECTL" delete --ignore-not-found namespace telemetry opamp-system > /dev/null || true
  fi
  [ -z "$plane" ] || tests/controlplane/down.sh "$plane" || true
  rm -rf "$work"
  exit $code
}
trap finish EXIT
# Before the last step an interrupt is a failure, after it the expected end.
all_shown=''
trap 'exit $([ -n "$all_shown" ] && echo 0 || echo 130)' INT TERM

# Uses the first of: KUBEBUILDER_ASSETS, the cache of the tests, a download, a build from source.
provide_control_plane() {
  # shellcheck source=tests/controlplane/binaries.sh
  . tests/controlplane/binaries.sh
  if { binary etcd && binary kube-apiserver && binary kubectl; } > /dev/null 2>&1; then return; fi
  local assets
  echo "   Downloading them with setup-envtest …"
  if assets=$(go run sigs.k8s.io/controller-runtime/tools/setup-envtest@v0.25.3 use 1.36.x -p path); then
    export KUBEBUILDER_ASSETS=$assets
  else
    tests/controlplane/build.sh etcd kube-apiserver kubectl
  fi
}

own_control_plane() {
  step "Start a local control plane" "etcd and kube-apiserver, as processes of yours on loopback ports."
  provide_control_plane
  local exports
  exports=$(CP_KCM=0 tests/controlplane/up.sh)
  eval "$exports"
  plane=$CP_DIR
  good "an API server at $CP_SERVER"
}

cluster_of_the_user() {
  step "Use the cluster of context $CLUSTER"
  KUBECTL=$(command -v kubectl) || fail "kubectl is not in PATH"
  "$KUBECTL" --context "$CLUSTER" config view --raw --minify --flatten > "$work/kubeconfig" || fail "there is no context $CLUSTER"
  chmod 600 "$work/kubeconfig"
  export KUBECONFIG=$work/kubeconfig KUBECTL
  local there
  there=$("$KUBECTL" get crds -o name) || fail "the cluster does not answer"
  if grep -q '\.opamp\.dev$' <<< "$there"; then
    fail "the definitions of opamp.dev are installed there already; the demo would change, and at its end delete, what is yours"
  fi
  for namespace in telemetry opamp-system; do
    [ -z "$("$KUBECTL" get namespace "$namespace" --ignore-not-found -o name)" ] || fail "the namespace $namespace is there already, and the demo would delete it at its end"
  done
  touched_cluster=1
  good "nothing of the operator's is there yet"
}

# Fails unless this is an unchanged checkout of a tag from GitHub.
release_url() {
  local tag
  tag=$(git describe --tags --exact-match 2> /dev/null) && git diff --quiet HEAD &&
    [[ $(git remote get-url origin) =~ github\.com[:/](.*) ]] &&
    echo "https://github.com/${BASH_REMATCH[1]%.git}/releases/download/$tag"
}

download() { # program: prints its path
  local url name
  url=${OPAMP_RELEASE_URL:-$(release_url)} || return 1
  name=$1-linux-$(go env GOHOSTARCH)
  (cd "$work" && curl -fsSL --connect-timeout 5 -O "$url/$name" -O "$url/SHA256SUMS" &&
    grep " $name\$" SHA256SUMS | sha256sum --check --quiet) || return 1
  chmod +x "$work/$name"
  echo "$work/$name"
}

download_or_build() { # program: prints its path
  download "$1" && return
  echo "   No release binary of $1 is available for this checkout. The first build takes some minutes." >&2
  command -v cargo > /dev/null || fail "cargo is missing: install rustup from https://rustup.rs, and a C compiler"
  cargo build --release --locked --package "$1" >&2 && echo "${CARGO_TARGET_DIR:-target}/release/$1"
}

build() {
  step "Get the operator, the supervisor and the agents"
  operator=${OPAMP_OPERATOR_BIN:-$(download_or_build opamp-operator)}
  supervisor=${OPAMP_SUPERVISOR_BIN:-$(download_or_build opamp-supervisor)}
  local exports
  exports=$(tests/e2e/clients.sh agents collector)
  eval "$exports"
  good "$("$operator" version)"
}

free_port() { # of those below the range that outgoing connections take theirs from
  local port
  for _ in $(seq 100); do
    port=$((20000 + RANDOM % 9000))
    (exec 3<> "/dev/tcp/127.0.0.1/$port") 2> /dev/null || { echo $port; return; }
  done
  return 1
}

start_operator() {
  step "Install the definitions and start the operator" "It serves OpAMP to agents, and watches the cluster's resources."
  "$operator" crds | "$KUBECTL" apply --server-side -f - > /dev/null
  "$KUBECTL" wait --for=condition=Established --timeout=30s -f crds > /dev/null
  "$KUBECTL" create namespace opamp-system > /dev/null
  local admin
  listen=127.0.0.1:$(free_port) admin=127.0.0.1:$(free_port) page=$(free_port)
  "$operator" run --plaintext --listen "$listen" --admin-listen "$admin" --ui-port "$page" --namespace opamp-system \
    --anonymous-namespaces telemetry --replica-name demo --log-format Text > "$work/operator.log" 2>&1 &
  operator_pid=$!
  expect "the operator is ready (process $operator_pid, OpAMP at $listen)" 60 ready "$admin"
  echo "   Watch the next steps on the live page: http://127.0.0.1:$page"
  show "$KUBECTL" api-resources --api-group=opamp.dev
}
ready() { # address
  exec 3<> "/dev/tcp/${1/://}" || return 1
  printf 'GET /readyz HTTP/1.1\r\nHost: demo\r\nConnection: close\r\n\r\n' >&3
  local status
  IFS= read -r -t 5 status <&3
  exec 3>&-
  [[ $status == *' 200 '* ]]
}

apply_samples() {
  step "Apply config/samples" "A fleet is to agents what a Deployment is to pods: it selects them and says what they run."
  show "$KUBECTL" apply --server-side -f config/samples
  expect "the fleet has its first revision" 30 field_is fleet/edge '{.status.conditions[?(@.type=="Ready")].status}' True
}

start_agents() {
  step "Start twenty agents" "Real OpAMP clients (opamp-go), half of them on Linux, half on Windows. Nobody told the cluster of them."
  mkfifo "$work/commands" "$work/replies"
  "$OPAMP_TEST_AGENTS" -endpoint "ws://$listen/v1/opamp" -count 20 -seed demo -heartbeat 5s -refuse timeuot \
    -identifying service.name=otelcol -identifying 'service.instance.id={uid}' -identifying service.version=0.140.0 \
    -non-identifying 'host.name=host-{index}' -non-identifying 'os.type=linux|windows' \
    -non-identifying deployment.environment=demo < "$work/commands" > "$work/replies" 2> "$work/agents.log" &
  agents_pid=$!
  exec 7> "$work/commands" 8< "$work/replies"
  expect "each shows up as an Agent" 30 field_is fleet/edge '{.status.agents.matched}' 20
  show "$KUBECTL" get agents -n telemetry
}

config_is_applied() {
  step "They are configured" "The fleet offers its RemoteConfigs: a base for all, one with host metrics for Linux, one rendered for each agent."
  expect "all twenty say that they applied it" 30 field_is fleet/edge '{.status.agents.upToDate}' 20
  ask_agents '{"do":"wait","for":{"applied":"*","running":"timeout: 5s"},"count":20,"timeout":"10s"}' > /dev/null ||
    fail "not every agent runs it"
  good "and so say the agents themselves"
  show "$KUBECTL" get fleets -n telemetry
  revision=$(k get fleet edge -o 'jsonpath={.status.currentRevision}')
}

change_reaches_them() {
  step "Change the configuration" "The batch processor shall wait 10 s instead of 5 s. One agent tries it for 10 s, then half of them, then all."
  show "$KUBECTL" patch fleet edge -n telemetry --type=merge \
    -p '{"spec":{"rollout":{"steps":[{"agents":1,"soak":"10s"},{"agents":"50%"},{"agents":"100%"}]}}}'
  k get remoteconfig base -o json | sed 's/timeout: 5s/timeout: 10s/' | k replace -f - > /dev/null
  expect "the first step has begun" 15 field_is fleet/edge '{.status.rollout.step}' 1
  show "$KUBECTL" get fleets -n telemetry
  ask_agents '{"do":"wait","for":{"applied":"*","running":"timeout: 10s"},"count":20,"timeout":"60s"}' > /dev/null ||
    fail "the change did not reach every agent in 60 s"
  good "all twenty run the new configuration"
  expect "the rollout is completed" 30 field_is fleet/edge '{.status.rollout.phase}' Completed
  expect "and the fleet counts them" 30 field_is fleet/edge '{.status.agents.upToDate}' 20
  show "$KUBECTL" get fleets -n telemetry
  local changed
  changed=$(k get fleet edge -o 'jsonpath={.status.currentRevision}')
  [ "$changed" != "$revision" ] || fail "the revision should have changed"
  good "the revision went from $revision to $changed"
  revision=$changed
}

bad_change_stops() {
  step "Make a bad change" "A key is misspelt. The file is valid YAML, so only an agent can find the mistake."
  k get remoteconfig base -o json | sed 's/timeout: 10s/timeuot: 10s/' | k replace -f - > /dev/null
  expect "the fleet rolls it back" 30 field_is fleet/edge '{.status.rollout.phase}' RolledBack
  expect "all twenty have the previous revision" 30 field_is fleet/edge '{.status.agents.upToDate}' 20
  show "$KUBECTL" get fleets -n telemetry
  show "$KUBECTL" get fleet edge -n telemetry -o 'jsonpath={.status.conditions[0].message}{"\n"}'
  if ask_agents '{"do":"wait","for":{"offers":3},"count":2,"timeout":"1s"}' > /dev/null; then
    fail "a second agent was offered the bad change"
  fi
  good "only one of twenty agents was offered it"
  k get remoteconfig base -o json | sed 's/timeuot: 10s/timeout: 10s/' | k replace -f - > /dev/null
  expect "without the mistake, the fleet is ready again" 15 field_is fleet/edge '{.status.conditions[?(@.type=="Ready")].status}' True
}

break_it() {
  step "Break it" "Somebody forgets a bracket: the file is no YAML any more."
  k get remoteconfig base -o json | sed 's/exporters: \[debug\]/exporters: [debug/' | k replace -f - > /dev/null
  expect "the RemoteConfig says what is wrong, and where" 15 \
    field_is remoteconfig/base '{.status.conditions[?(@.type=="Stalled")].reason}' InvalidYaml
  show "$KUBECTL" get remoteconfig base -n telemetry -o 'jsonpath={.status.conditions[?(@.type=="Stalled")].message}{"\n"}'
  expect "the fleet waits for a valid RemoteConfig" 15 field_is fleet/edge '{.status.conditions[?(@.type=="Ready")].status}' False
  show "$KUBECTL" get fleets -n telemetry
  field_is fleet/edge '{.status.currentRevision}' "$revision" > /dev/null || fail "the last good revision should have stayed"
  good "the last good revision $revision stays"
  ask_agents '{"do":"wait","for":{"running":"exporters: [debug]"},"count":20,"timeout":"5s"}' > /dev/null ||
    fail "an agent lost its configuration"
  if ask_agents '{"do":"wait","for":{"running":"exporters: [debug\n"},"count":1,"timeout":"2s"}' > /dev/null; then
    fail "an agent was offered the broken one"
  fi
  good "no agent was offered the broken one"
}

mend_it() {
  step "Mend it"
  k get remoteconfig base -o json | sed 's/exporters: \[debug\\n/exporters: [debug]\\n/' | k replace -f - > /dev/null
  expect "the fleet is ready again" 15 field_is fleet/edge '{.status.conditions[?(@.type=="Ready")].status}' True
  expect "all twenty are up to date" 15 field_is fleet/edge '{.status.agents.upToDate}' 20
}

start_collectors() {
  step "Start five real collectors" "They run under opamp-supervisor, and send their host's metrics to a backend, which is a sixth collector."
  local collector=$OPAMP_TEST_COLLECTOR/bare/otelcol-contrib
  backend=127.0.0.1:$(free_port)
  sed "s/BACKEND/$backend/" tests/demo/backend.yaml > "$work/backend.yaml"
  "$collector" --config "$work/backend.yaml" > "$work/backend.log" 2>&1 &
  collector_pids=$!
  send_to "$backend"
  for host in 1 2 3 4 5; do
    SERVER=$listen COLLECTOR=$collector HOST=vm-$host STORAGE=$work/vm-$host \
      "$supervisor" --config tests/demo/supervisor.yaml > "$work/vm-$host.log" 2>&1 &
    collector_pids="$! $collector_pids"
  done
  expect "all five deliver their data" 120 collectors_deliver 5
  expect "and their fleet is ready" 120 field_is fleet/vms '{.status.conditions[?(@.type=="Ready")].reason}' Completed
  show "$KUBECTL" get fleet vms -n telemetry
}
send_to() { # address
  sed "s/BACKEND/$1/" tests/demo/collectors.yaml | k apply --server-side -f - > /dev/null
}
collectors_deliver() { # count
  local reasons
  reasons=$(k get agents -o 'jsonpath={.items[*].status.conditions[?(@.type=="DataFlowing")].reason}')
  echo "$reasons"
  [ "$(grep -o Flowing <<< "$reasons" | wc -l)" = "$1" ]
}

lose_data() {
  step "Make a change that loses data" "The endpoint has a typo. A collector starts with it, stays healthy, and delivers nothing."
  local began=$SECONDS
  send_to 127.0.0.1:1
  expect "one collector's exporter stalls" 60 collectors_deliver 4
  expect "the fleet rolls the change back" 60 field_is fleet/vms '{.status.rollout.phase}' RolledBack
  echo "     That took $((SECONDS - began)) s."
  show "$KUBECTL" get fleet vms -n telemetry -o 'jsonpath={.status.conditions[0].message}{"\n"}'
  expect "that collector delivers again" 60 collectors_deliver 5
  [ "$(grep -l 'connection refused' "$work"/vm-*.log | wc -l)" = 1 ] || fail "not exactly one collector has tried the endpoint"
  good "only one of five collectors has had the change"
  send_to "$backend"
}

fall_ill() {
  step "An agent falls ill" "It reports that its disk is full."
  ask_agents '{"do":"health","agents":[3],"healthy":false,"error":"disk full"}' > /dev/null || fail "the agent does not answer"
  expect "the fleet counts nineteen healthy ones" 30 field_is fleet/edge '{.status.agents.healthy}' 19
  local uid
  uid=$(ask_agents '{"do":"uids","agents":[3]}' | sed -E 's/.*"uids":\["([^"]*)".*/\1/')
  show "$KUBECTL" get agent "$uid" -n telemetry
  show "$KUBECTL" get agent "$uid" -n telemetry -o 'jsonpath={.status.health.lastError}{"\n"}'
  show "$KUBECTL" get fleets -n telemetry
}

play_on() {
  all_shown=1
  printf '\n%sEvery step showed what it should.%s\n' "$green" "$plain"
  [ "${ONCE:-}" != 1 ] || return 0
  cat <<TEXT

It goes on running. The live page is at http://127.0.0.1:$page. In another terminal:

  export KUBECONFIG=$KUBECONFIG
TEXT
  command -v kubectl > /dev/null || echo "  alias kubectl=$KUBECTL"
  cat <<TEXT
  kubectl get fleets,agents -n telemetry
  kubectl get agents -n telemetry -o wide
  kubectl describe fleet edge -n telemetry
  kubectl edit remoteconfig base -n telemetry
  kubectl explain agentfleet.spec

The operator logs to $work/operator.log. Ctrl-C ends it all and leaves nothing behind.
TEXT
  wait "$operator_pid" || true
  fail "the operator ended"
}

if [ -n "${CLUSTER:-}" ]; then cluster_of_the_user; else own_control_plane; fi
build
start_operator
apply_samples
start_agents
config_is_applied
change_reaches_them
bad_change_stops
break_it
mend_it
start_collectors
lose_data
fall_ill
play_on
