# Commands for developers. `make` lists them.

SHELL := bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
MAKEFLAGS += --no-print-directory

CARGO ?= cargo
TARGET_DIR := $(or $(CARGO_TARGET_DIR),target)
# The one binary of the image and the end-to-end tests.
OPERATOR := $(CURDIR)/dist/opamp-operator

.PHONY: help
help: ## List the targets
	@grep -hE '^[a-z0-9-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 16

.PHONY: tools
tools: ## List missing tools, and how to install them
	@tests/tools.sh

.PHONY: build
build: ## Build the operator without optimisation
	cargo build --locked

# With a test target, cargo selects the same features as for the tests, and builds no dependency a second time.
.PHONY: plugin
plugin: ## Build kubectl-opamp without optimisation, for the tests
	cargo build --locked --workspace --bin kubectl-opamp --test e2e

# Only the last step gets the flag. RUSTFLAGS would build all dependencies a second time.
.PHONY: dist
dist: ## Build the static release binary dist/opamp-operator (OPAMP_OPERATOR_BIN=file: use this one)
ifndef OPAMP_OPERATOR_BIN
	$(CARGO) rustc --profile dist --locked --bin opamp-operator -- -C target-feature=+crt-static
endif
	install -D '$(or $(OPAMP_OPERATOR_BIN),$(TARGET_DIR)/dist/opamp-operator)' '$(OPERATOR)'

.PHONY: image
image: dist ## Build the image dist/image.tar with buildah; check that a second build is identical
	tests/delivery/images.sh operator

.PHONY: demo
demo: ## Run the operator with twenty agents on a local control plane (ONCE=1: exit at the end; CLUSTER=<context>: use this cluster)
	@tests/tools.sh demo
	@ONCE='$(ONCE)' CLUSTER='$(CLUSTER)' tests/demo/demo.sh

# The fastest checks run first.
.PHONY: test
test: tools fmt clippy generated unit doc agents chart integration pods e2e ## Run all checks: format, lints, generated files, all tests

.PHONY: fmt
fmt: ## Check the format
	cargo fmt --all --check
	@unformatted=$$(gofmt -l tests/e2e/agents tests/e2e/collector tests/controlplane/certmanager tests/delivery); \
	  [ -z "$$unformatted" ] || { echo "not formatted by gofmt: $$unformatted" >&2; exit 1; }

.PHONY: clippy
clippy: ## Run the linter
	cargo clippy --locked --workspace --all-targets -- -D warnings

.PHONY: generated
generated: ## Check that the generated files are up to date
	cargo test --locked --workspace --lib tests::generated
	config/generate.sh --check

.PHONY: generate
generate: ## Generate crds/, the reference, the flags in the chart, and the manifests in config/
	UPDATE_GENERATED=1 cargo test --locked --workspace --lib tests::generated
	config/generate.sh

# The same cases in every run, so that everyone can reproduce a failure. `make unit PROPTEST_RNG_SEED=$$RANDOM` tests other cases.
export PROPTEST_RNG_SEED ?= 20261129

.PHONY: unit
unit: ## Run unit and property tests
	cargo test --locked --workspace --lib --bins

# The copy of Cargo.lock selects the operator's versions of all dependencies.
.PHONY: fuzz
fuzz: ## Run one fuzz target, guided by coverage (TARGET=name, FUZZ_SECONDS=600; needs cargo-fuzz)
	mkdir -p fuzz/target/corpus/$(or $(TARGET),$(error set TARGET to one of: $(notdir $(wildcard fuzz/corpus/*))))
	cp Cargo.lock fuzz/
	cargo fuzz run --sanitizer none $(TARGET) fuzz/target/corpus/$(TARGET) fuzz/corpus/$(TARGET) -- \
	  -timeout=10 -max_total_time=$(or $(FUZZ_SECONDS),600)

.PHONY: doc
doc: ## Build the documentation of the code; a warning is an error
	RUSTDOCFLAGS='-D warnings' cargo doc --locked --workspace --no-deps --document-private-items

.PHONY: agents
agents: ## Vet and test the Go agents against opamp-go's own server
	cd tests/e2e/agents && go vet ./... && go test -timeout 2m ./...

.PHONY: controlplane
controlplane: ## Build etcd, kube-apiserver and kube-controller-manager if they are missing
	@tests/controlplane/build.sh

.PHONY: chart
chart: controlplane ## Test the chart, the alerts, the dashboard, the GitOps files, the krew manifest and the release workflow
	actionlint .github/workflows/*.yaml
	cd tests/delivery && go vet ./... && go test -count 1 -skip TestLifeCycle ./...

.PHONY: pods
pods: image plugin ## Test install, upgrade, rollback and uninstall in real pods; needs root (KIND=name: use this empty kind cluster)
	KIND='$(KIND)' tests/delivery/pods.sh

.PHONY: integration
integration: controlplane ## Run tests with a real API server (OPAMP_TEST_KUBECONFIG=file: use this cluster)
	cargo test --locked --workspace --test integration

.PHONY: e2e
e2e: controlplane dist plugin ## Run end-to-end tests with real agents, about 15 minutes (TEST=name: only these tests)
	tests/controlplane/certmanager.sh > /dev/null
	clients=$$(tests/e2e/clients.sh) && eval "$$clients" && \
	  OPAMP_OPERATOR_BIN='$(OPERATOR)' cargo test --locked --workspace --test e2e -- --nocapture --test-threads 200 $(TEST)

.PHONY: bench
bench: controlplane dist ## Measure CPU and memory per agent, compared with a plain echo server (needs two idle cores, five minutes)
	cargo build --locked --release -p opamp-bench
	OPAMP_OPERATOR_BIN='$(OPERATOR)' BENCH_BIN='$(abspath $(TARGET_DIR)/release)/' tests/bench/run.sh
	$(MAKE) e2e TEST=memory::websocket_agent

.PHONY: deny
deny: ## Check licences, sources and advisories of dependencies (needs cargo-deny)
	@command -v cargo-deny > /dev/null || { echo "cargo-deny is missing: cargo install --locked cargo-deny" >&2; exit 1; }
	cargo deny --locked check
