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
  CARGO_INCREMENTAL: "0"

jobs:
  # No test and no dependency of a test runs here, so none can change the files.
  build:
    strategy:
      matrix:
        include:
        - {arch: amd64, runner: ubuntu-24.04}
        - {arch: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
    - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
      with: {persist-credentials: false}
    - name: Compare the tag with the version
      if: github.event_name == 'push'
      run: 'grep -Fx "version: ${GITHUB_REF_NAME#v}" charts/opamp-operator/Chart.yaml'
    - name: Install tools
      run: |
        sudo apt-get update
        sudo apt-get install -y buildah
        cargo install --locked cargo-auditable --version 0.7.7
    - name: Build binaries and image twice, and compare them
      run: make reproducible CARGO='cargo auditable'
    - name: Collect the files
      run: |
        install -D dist/opamp-operator out/release/opamp-operator-linux-${{ matrix.arch }}
        install dist/opamp-supervisor out/release/opamp-supervisor-linux-${{ matrix.arch }}
        cp dist/image.tar out/image-${{ matrix.arch }}.tar
    - uses: anchore/sbom-action@f8bdd1d8ac5e901a77a92f111440fdb1b593736b # v0.20.6
      with:
        image: docker-archive:dist/image.tar
        format: cyclonedx-json
        output-file: out/release/opamp-operator-linux-${{ matrix.arch }}.cdx.json
        upload-artifact: false
        upload-release-assets: false
    - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
      with: {name: "operator-${{ matrix.arch }}", path: out}

  # Tests copies of the files that `publish` takes from `build`.
  test:
    needs: build
    strategy:
      matrix:
        include:
        - {arch: amd64, runner: ubuntu-24.04}
        - {arch: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
    - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
      with: {persist-credentials: false}
    - uses: actions/download-artifact@634f93cb2916e3fdff6788551b99b062d0335ce0 # v5.0.0
      with: {name: "operator-${{ matrix.arch }}", path: "${{ runner.temp }}/built"}
    - name: Use these files instead of building them
      run: |
        operator=$RUNNER_TEMP/built/release/opamp-operator-linux-${{ matrix.arch }}
        supervisor=$RUNNER_TEMP/built/release/opamp-supervisor-linux-${{ matrix.arch }}
        chmod +x "$operator" "$supervisor"
        {
          echo "OPAMP_OPERATOR_BIN=$operator"
          echo "OPAMP_SUPERVISOR_BIN=$supervisor"
          echo "OPAMP_IMAGE=$RUNNER_TEMP/built/image-${{ matrix.arch }}.tar"
        } >> "$GITHUB_ENV"
    - uses: ./.github/actions/test

  # The tests replace the first stages of the Dockerfile. Users run them.
  dockerfile:
    runs-on: ubuntu-24.04
    steps:
    - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
      with: {persist-credentials: false}
    - run: docker build -t opamp-operator . && docker run --rm opamp-operator version
    - run: docker run --rm --entrypoint /opamp-supervisor opamp-operator --help

  # The plugin handles signals, so it compiles only for Unix.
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
      # On Linux, a static binary also runs with an older glibc. It contains glibc, so its archive has the notice.
      FLAGS: ${{ startsWith(matrix.platform, 'linux') && '-Ctarget-feature=+crt-static' || '' }}
    steps:
    - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
      with: {persist-credentials: false}
    - name: Build the plugin
      run: |
        cargo rustc --release --locked -p kubectl-opamp --bin kubectl-opamp -- ${FLAGS:+"$FLAGS"}
        target/release/kubectl-opamp --help
        mkdir -p out/release
        tar -czf out/release/kubectl-opamp-${{ matrix.platform }}.tar.gz LICENSE ${FLAGS:+"licenses/glibc.txt"} -C target/release kubectl-opamp
    - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
      with: {name: "plugin-${{ matrix.platform }}", path: out}

  publish:
    if: github.event_name == 'push'
    needs: [test, dockerfile, plugin]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
      id-token: write # cosign signs with the identity of this workflow
    steps:
    - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
      with: {persist-credentials: false}
    - uses: actions/download-artifact@634f93cb2916e3fdff6788551b99b062d0335ce0 # v5.0.0
      with: {path: out, merge-multiple: true}
    - uses: azure/setup-helm@1a275c3b69536ee54be43f2070a358922e12c8d4 # v4.3.1
      with: {version: v4.2.0}
    - uses: sigstore/cosign-installer@d58896d6a1865668819e1d91763c7751a165e159 # v3.9.2
    # buildah, cosign and Helm read the credentials of Docker.
    - name: Log in to the registry
      env:
        TOKEN: ${{ github.token }}
      run: docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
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
        cp ../../LICENSE ../../config/systemd/opamp-supervisor.service .
        cp ../../licenses/glibc.txt LICENSE-glibc.txt
        sha256sum -- * > SHA256SUMS
        cosign sign-blob --yes --bundle SHA256SUMS.bundle SHA256SUMS
        gh release create "$GITHUB_REF_NAME" --verify-tag --notes "Image: $IMAGE. CHANGELOG.md lists the changes." ./*
