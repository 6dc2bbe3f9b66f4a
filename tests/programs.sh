#!/usr/bin/env bash
# Puts the programs that the tests run into the user's cache. Needs no root, and does nothing for those that are there.
#   programs.sh NAME…    provides these: helm, actionlint, promtool, kubernetes
#   programs.sh --path   prints their folders, for PATH
# With micromamba in PATH, they come from conda-forge. Otherwise, or if that fails, Go builds them from source.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck source=tests/versions.sh
. "$here/versions.sh"

say() { echo "programs.sh: $*" >&2; }

# conda-forge has no promtool, and its etcd is too old.
download() {
  [ ! -e "$downloaded/complete" ] || return 0
  command -v micromamba > /dev/null || return 0
  say "downloading Kubernetes, Helm and actionlint from conda-forge into $downloaded (once; about a minute)"
  rm -rf "$downloaded"
  if micromamba create --quiet --yes --root-prefix "$cache/micromamba" --prefix "$downloaded" \
    --override-channels --channel conda-forge \
    kubernetes-{server,node}="$kubernetes_version" kubernetes-client="$kubectl_version" \
    kubernetes-helm="$helm_version" actionlint="$actionlint_version" >&2; then
    touch "$downloaded/complete"
  else
    rm -rf "$downloaded"
    say "the download failed, so Go builds these programs from source"
  fi
}

build() { # program, module@version, options of go build…
  local name=$1 module=$2 start=$SECONDS sources
  shift 2
  [ ! -x "$downloaded/bin/$name" ] || return 0
  if [ -x "$built/$name" ] && [ "$(cat "$built/.$name.stamp" 2> /dev/null)" = "$module" ]; then return 0; fi
  say "building $name from $module into $built (once; a few minutes on two cores)"
  # `go install` refuses modules with `replace` lines. In its own folder, a module uses these lines and its go.sum.
  export CGO_ENABLED=0 GOWORK=off
  go -C "$built" mod download "$module"
  sources=$(go -C "$built" list -m -f '{{.Dir}}' "$module")
  go -C "$sources" build -mod=readonly -buildvcs=false -trimpath -ldflags '-s -w' "$@" -o "$built/.$name.new" "./cmd/$name"
  mv "$built/.$name.new" "$built/$name"
  echo "$module" > "$built/.$name.stamp"
  say "built $name in $((SECONDS - start)) s"
}

case ${1:-} in
  --path) echo "$downloaded/bin:$built" && exit ;;
  '' | -*) sed -n '2,5s/^# //p' "$0" >&2 && exit 2 ;;
esac

mkdir -p "$built"
# Runs that start together provide each program once.
exec 8> "$cache/.lock"
flock 8
download
for name; do
  case $name in
    helm) build helm "helm.sh/helm/v4@v$helm_version" ;;
    actionlint) build actionlint "github.com/rhysd/actionlint@v$actionlint_version" ;;
    # The tag leaves out service discovery, with its large clients for many clouds.
    promtool) build promtool "github.com/prometheus/prometheus@v$prometheus_version" -tags remove_all_sd ;;
    kubernetes) "$here/controlplane/build.sh" ;;
    *) say "there is no program $name" && exit 2 ;;
  esac
done
