#!/usr/bin/env bash
# Runs the life cycle test with dist/image.tar: on a local node, or in the empty kind cluster that KIND names.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cp ../../dist/image.tar "$work"
(cd ../.. && install -D "${CARGO_TARGET_DIR:-target}/debug/kubectl-opamp" "$work/bin/kubectl-opamp")
export PATH=$work/bin:$PATH
./images.sh tests "$work"
# The local node has no network for Go modules, so the test is compiled first.
go test -c -o "$work/test"
test=(env OPAMP_TEST_PODS=1 "$work/test" -test.v -test.timeout 20m -test.run TestLifeCycle)
if [ -n "${KIND:-}" ]; then
  for archive in "$work"/*.tar; do kind load image-archive --name "$KIND" "$archive"; done
  kind get kubeconfig --name "$KIND" > "$work/kubeconfig"
  KUBECONFIG=$work/kubeconfig "${test[@]}"
else
  CP_IMAGES=$work ../controlplane/node.sh "${test[@]}"
fi
