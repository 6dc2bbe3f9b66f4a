#!/usr/bin/env bash
# Writes the chart archive, install.yaml and quickstart.yaml of a release. All name the published image.
#   package.sh REPOSITORY@DIGEST PROJECT_URL FOLDER
set -euo pipefail
image=$1 project=$2 folder=$3
here=$(dirname "${BASH_SOURCE[0]}")
copy=$(mktemp -d)
trap 'rm -rf "$copy"' EXIT
cp -r "$here"/opamp-operator/* "$here/../LICENSE" "$copy"
version=$(sed -n 's/^version: //p' "$copy/Chart.yaml")
echo "home: $project" >> "$copy/Chart.yaml"
sed -i -e "s|repository: .*|repository: ${image%@*}|" -e "s|digest: .*|digest: ${image#*@}|" \
  -e "s|runbookUrl: |&$project/blob/v$version/|" "$copy/values.yaml"
helm package "$copy" --destination "$folder"
sed "s|image: localhost/.*|image: $image|" "$here/../config/default/install.yaml" > "$folder/install.yaml"
sed "s|image: localhost/.*|image: $image|" "$here/../config/quickstart.yaml" > "$folder/quickstart.yaml"
