#!/usr/bin/env bash
# Provides the real OpAMP clients and prints where they are, as `export` lines:
#   eval "$(tests/e2e/clients.sh)"         all: OPAMP_TEST_AGENTS, OPAMP_TEST_PYTHON, OPAMP_TEST_NODE, OPAMP_TEST_COLLECTOR
#   eval "$(tests/e2e/clients.sh agents)"  only what is named: agents, python, node, collector
# For the supervisor's tests, and only if named: relay (OPAMP_TEST_RELAY), killer (OPAMP_TEST_KILLER), prometheus (OPAMP_TEST_PROMETHEUS).
# Built and fetched once, outside the repository except for node_modules; made anew when a lock file changed.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/opamp-operator/clients
mkdir -p "$cache"
# Runs that start together make each client once.
exec 9> "$cache/.lock"
flock 9

say() { echo "clients.sh: $*" >&2; }
need() { command -v "$1" > /dev/null || { say "no $1 in PATH; tests/tools.sh says how to get it"; exit 1; }; }

build() { # name, package in agents/
  need go
  # Go's own build cache makes this a matter of a second when nothing changed.
  (cd "$here/agents" && CGO_ENABLED=0 go build -mod=readonly -trimpath -o "$cache/$1.new" "$2") >&2
  cmp -s "$cache/$1.new" "$cache/$1" || mv "$cache/$1.new" "$cache/$1"
  rm -f "$cache/$1.new"
  echo "export OPAMP_TEST_${1^^}='$cache/$1'"
}

provide_agents() { build agents .; }
provide_relay() { build relay ./relay; }
provide_killer() { build killer ./killer; }

provide_python() {
  need python3
  local stamp
  stamp=$({ cat "$here/python/requirements.txt"; python3 --version; } | sha256sum | cut -d' ' -f1)
  if [ "$(cat "$cache/python.stamp" 2> /dev/null)" != "$stamp" ]; then
    say "installing the Python client into $cache/python (about ten seconds)"
    rm -rf "$cache/python"
    python3 -m venv "$cache/python" >&2
    "$cache/python/bin/pip" install --quiet --disable-pip-version-check --no-deps -r "$here/python/requirements.txt" >&2
    echo "$stamp" > "$cache/python.stamp"
  fi
  echo "export OPAMP_TEST_PYTHON='$cache/python/bin/python $here/python/agent.py'"
}

provide_node() {
  need node
  need npm
  local stamp
  stamp=$({ cat "$here/node/package-lock.json"; node --version; } | sha256sum | cut -d' ' -f1)
  if [ "$(cat "$here/node/node_modules/.stamp" 2> /dev/null)" != "$stamp" ]; then
    say "installing the Node.js client and the browser driver into tests/e2e/node/node_modules (a few seconds)"
    (cd "$here/node" && npm ci --silent) >&2
    echo "$stamp" > "$here/node/node_modules/.stamp"
  fi
  echo "export OPAMP_TEST_NODE='node $here/node/agent.js'"
  echo "export OPAMP_TEST_BROWSER='$here/node/browser.js'"
}

# A folder with opampsupervisor and otelcol-contrib, and three more builds of otelcol-contrib without opampextension:
# bare/ (0.149.0), upgrade/ (0.150.0), and crashing/ (0.151.0), which passes `validate` and panics when it runs.
provide_collector() {
  need go
  local stamp
  stamp=$({ cat "$here"/collector/{main.go,go.mod,go.sum}; go version; } | sha256sum | cut -d' ' -f1)
  if [ "$(cat "$cache/collector.stamp" 2> /dev/null)" != "$stamp" ]; then
    say "building a collector and its supervisor into $cache/collector (once; about five minutes on two cores)"
    mkdir -p "$cache/collector"
    (
      cd "$here/collector"
      export CGO_ENABLED=0
      go build -mod=readonly -trimpath -ldflags '-s -w' -o "$cache/collector/otelcol-contrib" .
      go build -mod=readonly -trimpath -ldflags '-s -w' -o "$cache/collector/opampsupervisor" \
        github.com/open-telemetry/opentelemetry-collector-contrib/cmd/opampsupervisor
      for build in bare:bare:0.149.0 upgrade:bare:0.150.0 crashing:crashing:0.151.0; do
        IFS=: read -r folder variant version <<< "$build"
        go build -mod=readonly -trimpath -ldflags "-s -w -X main.variant=$variant -X main.version=$version" \
          -o "$cache/collector/$folder/otelcol-contrib" .
      done
    ) >&2
    echo "$stamp" > "$cache/collector.stamp"
  fi
  echo "export OPAMP_TEST_COLLECTOR='$cache/collector'"
}

# A folder with Debian's prometheus and promtool. Unpacking them needs no root, and starts no service.
provide_prometheus() {
  local folder=$cache/prometheus/usr/bin
  if [ -x /usr/bin/prometheus ] && [ -x /usr/bin/promtool ]; then
    folder=/usr/bin
  elif [ ! -d "$folder" ]; then
    need apt-get
    say "unpacking the system's package of Prometheus into $cache/prometheus (once; a few seconds)"
    local work=$cache/prometheus.new
    rm -rf "$work"
    mkdir -p "$work/lists/partial"
    (
      cd "$work"
      # The system's lists of packages may be old or absent, and only root can update them. Its hooks need root, too.
      printf '#clear APT::Update::%s;\n' Pre-Invoke Post-Invoke Post-Invoke-Success > apt.conf
      options=(-qq -c apt.conf -o "Dir::State::Lists=$work/lists" -o "Dir::Cache=$work" -o "APT::Sandbox::User=$(id -un)")
      apt-get "${options[@]}" update
      apt-get "${options[@]}" download prometheus
      dpkg -x prometheus_*.deb root
      # Since Debian 13, promtool has its own package.
      if [ ! -x root/usr/bin/promtool ]; then
        apt-get "${options[@]}" download promtool
        dpkg -x promtool_*.deb root
      fi
    ) >&2
    mv "$work/root" "$cache/prometheus"
    rm -rf "$work"
  fi
  echo "export OPAMP_TEST_PROMETHEUS='$folder'"
}

[ $# -gt 0 ] || set -- agents python node collector
for client; do
  case $client in
    agents | python | node | collector | relay | killer | prometheus) "provide_$client" ;;
    *) say "no client $client"; exit 2 ;;
  esac
done
