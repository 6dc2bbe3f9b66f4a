# Commands for developers. `make` lists them.

SHELL := bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
MAKEFLAGS += --no-print-directory

# The operator for the end-to-end tests and the demo.
E2E_OPERATOR := $(or $(CARGO_TARGET_DIR),target)/release/opamp-operator

.PHONY: help
help: ## List the targets
	@grep -hE '^[a-z0-9-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 16

.PHONY: tools
tools: ## List missing tools, and how to install them
	@tests/tools.sh

.PHONY: build
build: ## Build the operator without optimisation
	cargo build --locked

.PHONY: demo
demo: ## Run the operator with twenty agents on a local control plane (ONCE=1: exit at the end; CLUSTER=<context>: use this cluster)
	@tests/tools.sh demo
	@ONCE='$(ONCE)' CLUSTER='$(CLUSTER)' tests/demo/demo.sh

# The fastest checks run first.
.PHONY: test
test: tools fmt clippy generated unit doc agents integration e2e ## Run all checks: format, lints, generated files, all tests

.PHONY: fmt
fmt: ## Check the format
	cargo fmt --all --check
	@unformatted=$$(gofmt -l tests/e2e/agents tests/e2e/collector tests/controlplane/certmanager); \
	  [ -z "$$unformatted" ] || { echo "not formatted by gofmt: $$unformatted" >&2; exit 1; }

.PHONY: clippy
clippy: ## Run the linter
	cargo clippy --locked --workspace --all-targets -- -D warnings

.PHONY: generated
generated: ## Check that crds/ and the reference match the code
	cargo test --locked --lib api::tests::generated

.PHONY: generate
generate: ## Generate crds/ and the reference
	UPDATE_GENERATED=1 cargo test --locked --lib api::tests::generated

# The same cases in every run, so that everyone can reproduce a failure. `make unit PROPTEST_RNG_SEED=$$RANDOM` tests other cases.
export PROPTEST_RNG_SEED ?= 20261129

.PHONY: unit
unit: ## Run unit and property tests
	cargo test --locked --workspace --lib --bins

.PHONY: doc
doc: ## Build the documentation of the code; a warning is an error
	RUSTDOCFLAGS='-D warnings' cargo doc --locked --workspace --no-deps --document-private-items

.PHONY: agents
agents: ## Vet and test the Go agents against opamp-go's own server
	cd tests/e2e/agents && go vet ./... && go test -timeout 2m ./...

.PHONY: controlplane
controlplane: ## Build etcd, kube-apiserver and kube-controller-manager if they are missing
	@tests/controlplane/build.sh

.PHONY: integration
integration: controlplane ## Run tests with a real API server (OPAMP_TEST_KUBECONFIG=file: use this cluster)
	cargo test --locked --test integration

.PHONY: e2e
e2e: controlplane $(E2E_OPERATOR) ## Run end-to-end tests with real agents, about 15 minutes (TEST=name: only these tests)
	tests/controlplane/certmanager.sh > /dev/null
	clients=$$(tests/e2e/clients.sh) && eval "$$clients" && \
	  OPAMP_OPERATOR_BIN='$(abspath $(E2E_OPERATOR))' cargo test --locked --test e2e -- --nocapture --test-threads 200 $(TEST)

.PHONY: bench
bench: controlplane $(E2E_OPERATOR) ## Measure CPU and memory per agent, compared with a plain echo server (needs two idle cores, seven minutes)
	cargo build --locked --release -p opamp-bench
	OPAMP_OPERATOR_BIN='$(abspath $(E2E_OPERATOR))' BENCH_BIN='$(dir $(abspath $(E2E_OPERATOR)))' tests/bench/run.sh
	$(MAKE) --no-print-directory e2e TEST=memory::websocket_agent

# Always runs, because cargo decides whether a build is necessary.
.PHONY: $(E2E_OPERATOR)
$(E2E_OPERATOR):
	cargo build --locked --release --bin opamp-operator

.PHONY: deny
deny: ## Check licences, sources and advisories of dependencies (needs cargo-deny)
	@command -v cargo-deny > /dev/null || { echo "cargo-deny is missing: cargo install --locked cargo-deny" >&2; exit 1; }
	cargo deny --locked check
