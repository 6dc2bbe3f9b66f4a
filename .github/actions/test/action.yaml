name: test
description: Runs `make test` and `make test-system` on an Ubuntu runner.
runs:
  using: composite
  steps:
  - name: Make room for the build caches
    shell: bash
    run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
  - uses: actions/setup-go@44694675825211faa026b3c33043df3e48a5fa00 # v6.0.0
    with: {go-version: "1.26", cache: false}
  - name: Allow the user namespaces that the supervisor's tests need
    shell: bash
    run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
  - shell: bash
    run: make test
  # Ubuntu has Chromium only as a snap. Playwright has a plain build for both kinds of processor.
  - name: Install buildah and Chromium
    shell: bash
    run: |
      sudo apt-get update
      sudo apt-get install -y buildah
      npx --yes playwright@1.56.1 install --with-deps --no-shell chromium
      sudo ln -sf ~/.cache/ms-playwright/chromium-*/chrome-linux*/chrome /usr/local/bin/chromium
      chromium --version
  # The cluster starts only now, because it would disturb the tests that measure time.
  - uses: helm/kind-action@a1b0e391336a6ee6713a0583f8c6240d70863de3 # v1.12.0
    with: {cluster_name: opamp, kubectl_version: v1.33.4}
  - shell: bash
    run: make test-system KIND=opamp
