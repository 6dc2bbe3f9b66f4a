#!/usr/bin/env bash
# Builds image archives with buildah, which needs no container engine.
#   images.sh operator       dist/image.tar from the binaries in dist/
#   images.sh tests FOLDER   the other images of the pod test
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
work=$(mktemp -d)
trap 'buildah rmi --all --force > /dev/null; rm -rf "$work"' EXIT

buildah() { command buildah --root "$work/storage" --runroot "$work/run" --storage-driver vfs "$@"; }
build() { # archive, image name, arguments of buildah…
  buildah build --quiet --isolation chroot --timestamp 0 --tag "$2" "${@:3}" > /dev/null
  rm -f "$1"
  buildah push --quiet "$2" "docker-archive:$1:$2"
}
fail() { echo "images.sh: $1" >&2; exit 1; }

operator() {
  local name size
  name=localhost/opamp-operator:$(dist/opamp-operator version | cut -d' ' -f2)
  mkdir "$work/context"
  build dist/image.tar "$name" --pull-never --build-context binary="$PWD/dist" --file "$PWD/Dockerfile" "$work/context"
  size=$(stat -c %s dist/image.tar)
  echo "dist/image.tar: $name, $size bytes, $(gzip -c dist/image.tar | wc -c) compressed"
}

tests() { # folder
  local exports folder=$1
  stage() { build "$folder/$1.tar" "$2" --target "$1" --file "$PWD/tests/delivery/testdata/Dockerfile" "$work/context"; }
  exports=$(tests/e2e/clients.sh agents)
  eval "$exports"
  install -D "$OPAMP_TEST_AGENTS" "$work/context/agents"
  stage agents localhost/agents:1
  # kind pulls the official images. The local node has no registry, so it gets the same programs built from source.
  if [ -z "${KIND:-}" ]; then
    exports=$(tests/e2e/clients.sh collector)
    eval "$exports"
    install "$OPAMP_TEST_COLLECTOR"/{opampsupervisor,otelcol-contrib} "$(command -v busybox)" "$work/context"
    stage pause localhost/pause:1
    stage supervisor "$(grep -o 'docker.io/.*supervisor:[0-9.]*' crates/kubectl-opamp/src/enroll.rs)"
    stage collector "$(grep -o 'docker.io/.*contrib:.*' config/quickstart.yaml)"
  fi
  buildah pull --quiet docker-archive:dist/image.tar > /dev/null
  build "$folder/supervised-collector.tar" localhost/supervised-collector:1 --pull=missing config/collector
}

case ${1:-} in
  operator) operator ;;
  tests) tests "$2" ;;
  *) fail "expected the argument operator or tests" ;;
esac
