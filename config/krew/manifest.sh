#!/usr/bin/env bash
# Prints the krew manifest for the plugin's archives in FOLDER. Fails if one is missing.
#   manifest.sh TAG PROJECT_URL FOLDER
set -euo pipefail
manifest=$(sed -e '/^#/d' -e "s|[$]VERSION|$1|" -e "s|[$]PROJECT|$2|" "$(dirname "${BASH_SOURCE[0]}")/opamp.yaml")
placeholder='[$]SHA256\(([^)]+)\)'
while [[ $manifest =~ $placeholder ]]; do
  checksum=$(sha256sum < "$3/${BASH_REMATCH[1]}")
  manifest=${manifest/"${BASH_REMATCH[0]}"/${checksum%% *}}
done
echo "$manifest"
