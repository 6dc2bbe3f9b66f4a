# shellcheck shell=bash
# Sourced by .ci/run, as root on Debian: installs the tools that tests/tools.sh asks for, besides the compilers.
packages=(buildah busybox-static chromium containerd containernetworking-plugins curl dnsmasq-base fonts-dejavu-core iproute2 iptables prometheus runc)
if ! dpkg --status "${packages[@]}" > /dev/null 2>&1; then
  apt-get update -qq
  DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends "${packages[@]}" > /dev/null
fi

# The oldest supported Kubernetes. Developers test a recent one, which tests/controlplane builds from source.
# kubectl 1.32 cannot read YAML that begins with a brace, which the tests use.
kubernetes=1.32.3 kubectl=1.33.4 helm=4.2.0 actionlint=1.7.12
tools=${XDG_CACHE_HOME:-$HOME/.cache}/opamp-operator/tools-$kubernetes-$kubectl-$helm-$actionlint
if [ ! -e "$tools/complete" ]; then
  rm -rf "$tools"
  if ! micromamba create -q -y -p "$tools" -c conda-forge \
    kubernetes-{server,node}=$kubernetes kubernetes-client=$kubectl kubernetes-helm=$helm actionlint=$actionlint; then
    echo "conda-forge is not available. Building the tools from source takes about 20 minutes longer."
    GOBIN=$tools/bin go install helm.sh/helm/v4/cmd/helm@v$helm
    GOBIN=$tools/bin go install github.com/rhysd/actionlint/cmd/actionlint@v$actionlint
  else
    touch "$tools/complete"
  fi
fi
export PATH=$tools/bin:$PATH KUBEBUILDER_ASSETS=${KUBEBUILDER_ASSETS:-$tools/bin}
