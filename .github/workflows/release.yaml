# Builds and tests a release, and publishes the files that passed. A manual run publishes nothing.
name: release
on:
  push:
    tags: ["v*"]
  workflow_dispatch:
permissions:
  contents: read
defaults:
  run:
    shell: bash
env:
  HELM_VERSION: v4.2.0

jobs:
  operator:
    strategy:
      matrix:
        include:
        - {arch: amd64, runner: ubuntu-24.04}
        - {arch: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
    - uses: actions/checkout@v5
      with: {persist-credentials: false}
    - name: Compare the tag with the version
      if: github.event_name == 'push'
      run: 'grep -Fx "version: ${GITHUB_REF_NAME#v}" charts/opamp-operator/Chart.yaml'
    - uses: actions/setup-go@v6
      with: {go-version: "1.26", cache: false}
    - uses: azure/setup-helm@v4
      with: {version: "${{ env.HELM_VERSION }}"}
    - uses: helm/kind-action@v1
      with: {cluster_name: opamp}
    - name: Install tools
      run: |
        sudo apt-get update
        sudo apt-get install -y buildah prometheus
        go install github.com/rhysd/actionlint/cmd/actionlint@v1.7.12
        cargo install --locked cargo-auditable
    - run: make test KIND=opamp CARGO='cargo auditable'
    - name: Collect the tested files
      run: |
        install -D dist/opamp-operator out/release/opamp-operator-linux-${{ matrix.arch }}
        cp dist/image.tar out/image-${{ matrix.arch }}.tar
    - uses: anchore/sbom-action@v0
      with:
        image: docker-archive:dist/image.tar
        format: cyclonedx-json
        output-file: out/release/opamp-operator-linux-${{ matrix.arch }}.cdx.json
        upload-artifact: false
        upload-release-assets: false
    - uses: actions/upload-artifact@v4
      with: {name: "operator-${{ matrix.arch }}", path: out}

  # The tests replace the first stages of the Dockerfile. Users run them.
  dockerfile:
    runs-on: ubuntu-24.04
    steps:
    - uses: actions/checkout@v5
      with: {persist-credentials: false}
    - run: docker build -t opamp-operator . && docker run --rm opamp-operator version

  # The plugin uses the operator's library, which compiles only for Unix.
  plugin:
    strategy:
      matrix:
        include:
        - {platform: linux-amd64, runner: ubuntu-24.04}
        - {platform: linux-arm64, runner: ubuntu-24.04-arm}
        - {platform: darwin-amd64, runner: macos-15-intel}
        - {platform: darwin-arm64, runner: macos-15}
    runs-on: ${{ matrix.runner }}
    env:
      # On Linux, a static binary also runs with an older glibc.
      FLAGS: ${{ startsWith(matrix.platform, 'linux') && '-Ctarget-feature=+crt-static' || '' }}
    steps:
    - uses: actions/checkout@v5
      with: {persist-credentials: false}
    - name: Build the plugin
      run: |
        cargo rustc --release --locked -p kubectl-opamp --bin kubectl-opamp -- ${FLAGS:+"$FLAGS"}
        target/release/kubectl-opamp --help
        mkdir -p out/release
        tar -czf out/release/kubectl-opamp-${{ matrix.platform }}.tar.gz LICENSE -C target/release kubectl-opamp
    - uses: actions/upload-artifact@v4
      with: {name: "plugin-${{ matrix.platform }}", path: out}

  publish:
    if: github.event_name == 'push'
    needs: [operator, dockerfile, plugin]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
      id-token: write # cosign signs with the identity of this workflow
    steps:
    - uses: actions/checkout@v5
      with: {persist-credentials: false}
    - uses: actions/download-artifact@v5
      with: {path: out, merge-multiple: true}
    - uses: azure/setup-helm@v4
      with: {version: "${{ env.HELM_VERSION }}"}
    - uses: sigstore/cosign-installer@v3
    - uses: docker/login-action@v3
      with: {registry: ghcr.io, username: "${{ github.actor }}", password: "${{ github.token }}"}
    - name: Publish and sign the image
      run: |
        repository=ghcr.io/${GITHUB_REPOSITORY,,}
        buildah manifest create index
        for archive in out/image-*.tar; do buildah manifest add index "docker-archive:$archive"; done
        buildah manifest push --all --digestfile digest index "docker://$repository:${GITHUB_REF_NAME#v}"
        image=$repository@$(cat digest)
        cosign sign --yes --recursive "$image"
        for sbom in out/release/*.cdx.json; do cosign attest --yes --type cyclonedx --predicate "$sbom" "$image"; done
        echo "IMAGE=$image" >> "$GITHUB_ENV"
    - name: Publish and sign the chart
      run: |
        charts=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/charts
        charts/package.sh "$IMAGE" "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" out/release
        helm push out/release/*.tgz "oci://$charts" 2>&1 | tee pushed
        cosign sign --yes "$charts/opamp-operator@$(sed -n 's/^Digest: //p' pushed)"
    - name: Publish and sign the files
      working-directory: out/release
      env:
        GH_TOKEN: ${{ github.token }}
      run: |
        ../../config/krew/manifest.sh "$GITHUB_REF_NAME" "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" . > opamp.yaml
        sha256sum -- * > SHA256SUMS
        cosign sign-blob --yes --bundle SHA256SUMS.bundle SHA256SUMS
        gh release create "$GITHUB_REF_NAME" --verify-tag --notes "Image: $IMAGE. CHANGELOG.md lists the changes." ./*
