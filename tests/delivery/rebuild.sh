#!/usr/bin/env bash
# Compiles the operator, the supervisor and all dependencies again, and fails if a binary or the image differs from those in dist/.
# Both builds use the same folders, compilers and glibc. With other ones, the binary differs.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
if [ -n "${OPAMP_OPERATOR_BIN:-}${OPAMP_SUPERVISOR_BIN:-}${OPAMP_IMAGE:-}" ]; then
  echo "rebuild.sh: OPAMP_OPERATOR_BIN, OPAMP_SUPERVISOR_BIN and OPAMP_IMAGE replace the build, so it would prove nothing; unset them" >&2
  exit 2
fi
first=$(mktemp -d)
trap 'rm -rf "$first"' EXIT
mv dist/opamp-operator dist/opamp-supervisor dist/image.tar "$first"
cargo clean --profile dist
make image
cmp "$first/opamp-operator" dist/opamp-operator
cmp "$first/opamp-supervisor" dist/opamp-supervisor
cmp "$first/image.tar" dist/image.tar
echo "The second build has the same binaries and the same image."
