#!/usr/bin/env bash
# Says which tools are missing for building, testing and the demo, and how to get them. Exit code 1 if any is.
#   tests/tools.sh         everything
#   tests/tools.sh demo    only what `make demo` needs
set -uo pipefail
missing=0

lacks() { # tool, how to get it
  missing=1
  printf '%-10s is missing: %s\n' "$1" "$2" >&2
}
need() { # command, how to get it
  command -v "$1" > /dev/null || lacks "$1" "$2"
}

need openssl "apt-get install openssl"
for tool in flock setsid; do need "$tool" "apt-get install util-linux"; done
# Go builds the control plane and the agents; what go.mod asks for is the least version.
if ! command -v go > /dev/null; then
  lacks go "1.26 or later from https://go.dev/dl"
elif ! printf '%s\n' go1.26 "$(go env GOVERSION)" | sort -V -C; then
  lacks go "1.26 or later from https://go.dev/dl (this is $(go env GOVERSION))"
fi
if [ "${1:-}" != demo ]; then
  need cargo "install rustup from https://rustup.rs; rust-toolchain.toml then picks the version"
  need cc "apt-get install build-essential (Debian, Ubuntu), dnf install gcc (Fedora), xcode-select --install (macOS)"
  [[ $(helm version --short 2> /dev/null) == v4* ]] || lacks helm "version 4 from https://helm.sh, or go install helm.sh/helm/v4/cmd/helm@v4.2.0"
  need actionlint "go install github.com/rhysd/actionlint/cmd/actionlint@v1.7.12"
  need promtool "apt-get install prometheus (Debian 12), apt-get install promtool (later versions)"
  need chromium "apt-get install chromium"
  need curl "apt-get install curl"
  need buildah "apt-get install buildah"
  if [ -n "${KIND:-}" ]; then
    need kind "https://kind.sigs.k8s.io"
  else
    PATH=$PATH:/usr/sbin
    [ "$EUID" = 0 ] && grep -q '^[1-9]' /proc/self/cgroup ||
      lacks kind "the local node needs root and cgroup v1; run: kind create cluster --name opamp && make test KIND=opamp"
    for tool in containerd runc iptables ip:iproute2 dnsmasq:dnsmasq-base busybox:busybox-static /usr/lib/cni/bridge:containernetworking-plugins; do
      need "${tool%:*}" "apt-get install ${tool#*:}, or use a kind cluster with KIND=name"
    done
  fi
  if ! command -v python3 > /dev/null; then
    lacks python3 "apt-get install python3 python3-venv"
  elif ! python3 -c 'import ensurepip, venv, sys; sys.exit(sys.version_info < (3, 10))' 2> /dev/null; then
    lacks python3 "3.10 or later with venv: apt-get install python3 python3-venv"
  fi
  if ! command -v node > /dev/null || ! command -v npm > /dev/null; then
    lacks node "20.6 or later with npm, from https://nodejs.org"
  elif ! node -e 'const [a, b] = process.versions.node.split(".").map(Number); process.exit(a > 20 || (a === 20 && b >= 6) ? 0 : 1)'; then
    lacks node "20.6 or later from https://nodejs.org (this is $(node --version))"
  fi
fi
[ "$missing" != 0 ] || echo "all tools are there"
exit "$missing"
