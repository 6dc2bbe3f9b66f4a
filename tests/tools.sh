#!/usr/bin/env bash
# Says what this machine lacks, and how to get it. Exit code 1 if it lacks something. programs.sh provides the rest.
#   tools.sh          what `make test` needs
#   tools.sh demo     what `make demo` needs
#   tools.sh system   what `make test-system` needs; as root, installs the packages with apt first
set -uo pipefail
missing=0

lacks() { # what, how to get it
  missing=1
  printf '%-10s is missing: %s\n' "$1" "$2" >&2
}
need() { # program, how to get it
  type -P "$1" > /dev/null || lacks "$1" "$2"
}

# Go builds the control plane and the agents.
check_control_plane() {
  need openssl "apt-get install openssl"
  for tool in flock setsid; do need "$tool" "apt-get install util-linux"; done
  if ! command -v go > /dev/null; then
    lacks go "1.26 or later from https://go.dev/dl"
  elif ! printf '%s\n' go1.26 "$(go env GOVERSION)" | sort -V -C; then
    lacks go "1.26 or later from https://go.dev/dl (this is $(go env GOVERSION))"
  fi
}

check_compilers() {
  need cargo "install rustup from https://rustup.rs; rust-toolchain.toml then picks the version"
  if ! command -v cc > /dev/null; then
    lacks cc "apt-get install build-essential (Debian, Ubuntu), dnf install gcc glibc-static (Fedora)"
  elif [ ! -e "$(cc -print-file-name=libc.a)" ]; then
    lacks libc.a "the operator is linked statically; apt-get install libc6-dev (Debian, Ubuntu), dnf install glibc-static (Fedora)"
  fi
}

check_clients() {
  if ! python3 -c 'import ensurepip, venv, sys; sys.exit(sys.version_info < (3, 10))' 2> /dev/null; then
    lacks python3 "3.10 or later with venv: apt-get install python3 python3-venv"
  fi
  if ! command -v node > /dev/null || ! command -v npm > /dev/null; then
    lacks node "20.6 or later with npm, from https://nodejs.org"
  elif ! printf '%s\n' v20.6 "$(node --version)" | sort -V -C; then
    lacks node "20.6 or later from https://nodejs.org (this is $(node --version))"
  fi
  need gzip "apt-get install gzip"
  need kill "apt-get install procps"
}

# The supervisor's tests run it as PID 1, and on a small disk of its own. They unpack the system's package of Prometheus.
check_supervisor() {
  for tool in unshare nsenter; do need "$tool" "apt-get install util-linux"; done
  if ! unshare --map-root-user --pid --fork --mount-proc true 2> /dev/null; then
    lacks namespaces "allow user namespaces; on Ubuntu: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0"
  fi
  if ! command -v apt-get > /dev/null && { [ ! -x /usr/bin/prometheus ] || [ ! -x /usr/bin/promtool ]; }; then
    lacks prometheus "without apt, install prometheus and promtool into /usr/bin"
  fi
}

# Tests connect 10,000 agents, and the operator permits 15,000 by default. A process may raise its own soft limit.
check_open_files() {
  local needed=16384 limit
  limit=$(ulimit -Hn)
  if [ "$limit" != unlimited ] && [ "$limit" -lt $needed ]; then
    missing=1
    echo "The hard limit of open files is $limit, and the tests with 10,000 agents need $needed." >&2
    echo "Raise it for your shell: sudo prlimit --pid \$\$ --nofile=$needed" >&2
  fi
}

install_system_packages() {
  local packages=(buildah chromium curl fonts-dejavu-core)
  if [ -z "${KIND:-}" ]; then
    packages+=(busybox-static containerd containernetworking-plugins dnsmasq-base iproute2 iptables runc)
  fi
  if [ "$EUID" != 0 ] || ! command -v apt-get > /dev/null || dpkg --status "${packages[@]}" > /dev/null 2>&1; then
    return
  fi
  echo "Installing with apt: ${packages[*]}"
  # If this fails, the checks say what is missing.
  apt-get update -qq
  DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends "${packages[@]}" > /dev/null
}

check_system() {
  for tool in buildah chromium curl; do need "$tool" "apt-get install $tool"; done
  if [ -n "${KIND:-}" ]; then
    need kind "https://kind.sigs.k8s.io"
    need kubectl "https://kubernetes.io/docs/tasks/tools"
  elif [ "$EUID" != 0 ] || ! grep -q '^[1-9]' /proc/self/cgroup; then
    lacks "a cluster" "the local node needs root and cgroup v1; run: kind create cluster --name opamp && make test-system KIND=opamp"
  else
    PATH=$PATH:/usr/sbin
    for tool in containerd runc iptables ip:iproute2 dnsmasq:dnsmasq-base busybox:busybox-static /usr/lib/cni/bridge:containernetworking-plugins; do
      need "${tool%:*}" "apt-get install ${tool#*:}, or use a kind cluster with KIND=name"
    done
  fi
}

check_tests() {
  check_control_plane
  check_compilers
  check_clients
  check_supervisor
  check_open_files
}

case ${1:-} in
  '') check_tests ;;
  demo) check_control_plane ;;
  system)
    install_system_packages
    check_tests
    check_system
    ;;
  *) sed -n '2,5s/^# //p' "$0" >&2 && exit 2 ;;
esac
[ "$missing" != 0 ] || echo "all tools are there"
exit "$missing"
