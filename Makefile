# Commands for developers. `make` lists them.

SHELL := bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
MAKEFLAGS += --no-print-directory

CARGO ?= cargo
TARGET_DIR := $(or $(CARGO_TARGET_DIR),target)
# The binaries of the image and the end-to-end tests.
OPERATOR := $(CURDIR)/dist/opamp-operator
SUPERVISOR := $(CURDIR)/dist/opamp-supervisor
# Helm and the other programs of the tests, in the user's cache. A nested make keeps PATH as it is.
PROGRAMS := $(shell tests/programs.sh --path)
export PATH := $(PROGRAMS):$(subst $(PROGRAMS):,,$(PATH))
# The soft limit is often 1,024, and tests that run at the same time share it.
RAISE_FILE_LIMIT := ulimit -Sn hard
SIMULATION := cargo test --locked --profile simulation --test simulation
# What the tests of the supervisor need from tests/e2e/clients.sh.
SUPERVISOR_PEERS := relay killer collector prometheus

.PHONY: help
help: ## List the targets
	@grep -hE '^[a-z0-9-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 16

# Property tests and tests at scale take most of the time. `make unit` and `make test` run all of them, with all cases.
.PHONY: check
check: export PROPTEST_CASES ?= 8
check: UNIT_FILTER := --skip _at_scale
check: fmt clippy unit ## Check format and lints, and run the unit tests: the loop while you work

# Many tests measure time. So everything is compiled first, and then one group of tests runs at a time, the fastest first.
# The unit tests have no tight limits on time, so `.ci/run` sets BESIDE_UNIT_TESTS to `test-system`, which mostly waits for pods.
.PHONY: test
test: tools fmt ## Run all checks and tests that need no root and no system packages
	@$(call stage,Fetching and compiling; the first run takes long,$(SIDE_BY_SIDE) programs dist untimed-checks chart)
	@$(call stage,Unit tests,$(SIDE_BY_SIDE) unit $(BESIDE_UNIT_TESTS))
	@$(call stage,The simulation,simulation)
	@$(call stage,Tests with a real API server,integration)
	@$(call stage,The supervisor against opamp-go,supervisor)
	@$(call stage,Tests with real agents,e2e)
	@echo '== make test has passed'

.PHONY: test-system
test-system: system-tools ## Test the image, real pods and the live page; needs buildah, Chromium, and root or KIND=name
	@$(call stage,The image in real pods and the live page in a browser,--jobs pods browser)
	@echo '== make test-system has passed'

# Prints a title, and makes targets.
stage = echo "== $$(date +%T) $(1)" && $(MAKE) $(2)
# Downloads wait for the network, and the last step of `dist` uses one core for minutes. The other jobs use that time.
# With a number of jobs, cargo would also keep to that number. Several progress bars would overwrite each other.
SIDE_BY_SIDE := --jobs CARGO_TERM_PROGRESS_WHEN=never

# Compiles the tests, and runs the checks that measure no time. They share one target folder, so one runs at a time.
# `nice` gives `dist` a whole core. Otherwise it ends last, and the other core is idle for minutes.
.PHONY: untimed-checks
untimed-checks:
	@nice $(MAKE) clippy
	@nice $(MAKE) doc
	nice cargo test --locked --workspace --no-run
	nice $(SIMULATION) --no-run
	@$(MAKE) plugin
	@$(MAKE) generated
	@$(MAKE) doctests
	@$(MAKE) package-files
	@$(MAKE) agents

.PHONY: tools
tools: ## List what this machine lacks for `make test`, and how to get it
	@tests/tools.sh

.PHONY: system-tools
system-tools: ## The same for `make test-system`; as root, install it with apt
	@tests/tools.sh system

.PHONY: programs
programs: ## Fetch or build all programs that the tests run, into ~/.cache/opamp-operator
	@tests/programs.sh helm actionlint kubernetes promtool
	@tests/controlplane/certmanager.sh > /dev/null
	@tests/e2e/clients.sh > /dev/null
	@tests/e2e/clients.sh $(SUPERVISOR_PEERS) > /dev/null

.PHONY: build
build: ## Build the operator without optimisation
	cargo build --locked

# With a test target, cargo selects the same features as for the tests, and builds no dependency a second time.
.PHONY: plugin
plugin: ## Build kubectl-opamp without optimisation, for the tests
	cargo build --locked --workspace --bin kubectl-opamp --test e2e

# Only the last step gets the flag. RUSTFLAGS would build all dependencies a second time.
.PHONY: dist
dist: ## Build the static release binaries in dist/ (OPAMP_OPERATOR_BIN=file, OPAMP_SUPERVISOR_BIN=file: use this one)
ifndef OPAMP_OPERATOR_BIN
	$(CARGO) rustc --profile dist --locked --bin opamp-operator -- -C target-feature=+crt-static
endif
ifndef OPAMP_SUPERVISOR_BIN
	$(CARGO) rustc --profile dist --locked --package opamp-supervisor --bin opamp-supervisor -- -C target-feature=+crt-static
endif
	install -D '$(or $(OPAMP_OPERATOR_BIN),$(TARGET_DIR)/dist/opamp-operator)' '$(OPERATOR)'
	install -D '$(or $(OPAMP_SUPERVISOR_BIN),$(TARGET_DIR)/dist/opamp-supervisor)' '$(SUPERVISOR)'
	install -D -m 644 -t dist/licenses LICENSE licenses/glibc.txt

.PHONY: image
image: dist ## Build the image dist/image.tar with buildah (OPAMP_IMAGE=file: use this one)
ifdef OPAMP_IMAGE
	cp '$(OPAMP_IMAGE)' dist/image.tar
else
	tests/delivery/images.sh operator
endif

.PHONY: reproducible
reproducible: image ## Compile everything a second time, and check that binaries and image are the same
	tests/delivery/rebuild.sh

LIBRARIES := $(addprefix --package ,opamp opamp-server opamp-client opamp-operator-api opamp-operator-core)

.PHONY: package
package: ## Package the library crates, and compile each package
	cargo package --locked $(LIBRARIES)

# For `make test`: the packages would compile all dependencies again, and a developer has changes that are not committed.
.PHONY: package-files
package-files: ## Package the library crates without compiling them
	cargo package --locked --no-verify --allow-dirty $(LIBRARIES)

.PHONY: demo
demo: ## Run the operator with twenty agents on a local control plane (ONCE=1: exit at the end; CLUSTER=<context>: use this cluster)
	@tests/tools.sh demo
	@ONCE='$(ONCE)' CLUSTER='$(CLUSTER)' tests/demo/demo.sh

.PHONY: fmt
fmt: ## Check the format
	cargo fmt --all --check
	@unformatted=$$(gofmt -l tests/e2e/agents tests/e2e/collector tests/controlplane/certmanager tests/delivery); \
	  [ -z "$$unformatted" ] || { echo "not formatted by gofmt: $$unformatted" >&2; exit 1; }

.PHONY: clippy
clippy: ## Run the linter
	cargo clippy --locked --workspace --all-targets -- -D warnings
	cargo clippy --locked --workspace --test simulation -- -D warnings

.PHONY: generated
generated: ## Check that the generated files are up to date
	cargo test --locked --workspace --lib tests::generated
	@tests/programs.sh helm
	config/generate.sh --check

.PHONY: generate
generate: ## Generate crds/, the reference, the flags in the chart, and the manifests in config/
	UPDATE_GENERATED=1 cargo test --locked --workspace --lib tests::generated
	@tests/programs.sh helm
	config/generate.sh

# The same cases in every run, so that everyone can reproduce a failure. `make unit PROPTEST_RNG_SEED=$$RANDOM` tests other cases.
export PROPTEST_RNG_SEED ?= 20261129

.PHONY: unit
unit: ## Run unit and property tests
	$(RAISE_FILE_LIMIT) && cargo test --locked --workspace --lib --bins -- $(UNIT_FILTER)

.PHONY: simulation
simulation: ## Run 200 seeds of the simulation, and those that have failed before
	$(SIMULATION)

.PHONY: simulate
simulate: ## Run new seeds of the simulation until one fails (FROM=seed, COUNT=number; SEED=seed: tell its story, LOG=debug)
ifdef SEED
	$(SIMULATION) -- --seed $(SEED) $(if $(LOG),--log $(LOG))
else
	$(SIMULATION) -- --from $(or $(FROM),$$(date +%s)000) $(if $(COUNT),--count $(COUNT))
endif

.PHONY: doctests
doctests: ## Run the examples in the documentation and in the READMEs of the crates
	cargo test --locked --workspace --doc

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

# The tests mostly wait, so more of them run than there are cores. Their addresses must not go to a proxy.
.PHONY: supervisor
supervisor: ## Test the supervisor and the client library against opamp-go's server, with real agents (TEST=name: only these tests)
	peers=$$(tests/e2e/clients.sh $(SUPERVISOR_PEERS)) && eval "$$peers" && \
	  NO_PROXY=127.0.0.0/8 cargo test --locked --workspace --test opamp_go -- --test-threads 8 $(TEST)

.PHONY: controlplane
controlplane: ## Fetch or build etcd, kube-apiserver and kube-controller-manager if they are missing
	@tests/programs.sh kubernetes

.PHONY: chart
chart: controlplane ## Test the chart, the alerts, the dashboard, the GitOps files, the krew manifest and the workflows
	@tests/programs.sh helm actionlint promtool
	actionlint .github/workflows/*.yaml
	cd tests/delivery && go vet ./... && go test -count 1 -skip TestLifeCycle ./...

.PHONY: pods
pods: controlplane image plugin ## Test install, upgrade, rollback and uninstall in real pods; needs root (KIND=name: use this empty kind cluster)
	@tests/programs.sh helm
	KIND='$(KIND)' tests/delivery/pods.sh

.PHONY: integration
integration: controlplane ## Run tests with a real API server (OPAMP_TEST_KUBECONFIG=file: use this cluster)
	$(RAISE_FILE_LIMIT) && cargo test --locked --workspace --test integration

# Runs the end-to-end tests that a filter selects. The harness decides how many of them run at the same time.
end_to_end = clients=$$(tests/e2e/clients.sh && tests/e2e/clients.sh prometheus) && eval "$$clients" && $(RAISE_FILE_LIMIT) && \
  NO_PROXY="127.0.0.0/8,$${NO_PROXY:-}" OPAMP_OPERATOR_BIN='$(OPERATOR)' OPAMP_SUPERVISOR_BIN='$(SUPERVISOR)' \
  cargo test --locked --workspace --test e2e -- --nocapture --test-threads 200 $(1)
BROWSER_TESTS := ui::
PAGE_BENCHMARK := ui::page_for_10000_agents
GOOD_EDITS := data_flow::good_edits::

.PHONY: e2e
e2e: controlplane dist plugin ## Run end-to-end tests with real agents, 12 to 14 minutes (TEST=name: only these tests)
	tests/controlplane/certmanager.sh > /dev/null
	$(call end_to_end,--skip $(BROWSER_TESTS) --skip $(GOOD_EDITS) $(TEST))

.PHONY: good-edits
good-edits: controlplane dist ## Check that 50 good edits of real collectors raise no alarm, 15 minutes (RECORD=folder: keep their counters)
	$(call end_to_end,$(GOOD_EDITS))

.PHONY: browser
browser: controlplane dist ## Run the end-to-end tests of the live page; needs Chromium
	$(call end_to_end,--skip $(PAGE_BENCHMARK) $(BROWSER_TESTS))

.PHONY: bench
bench: controlplane dist ## Measure CPU and memory per agent, fleets of up to 100,000, and both supervisors; needs two idle cores for 30 minutes (ROWS=word: only these rows)
	cargo build --locked --release -p opamp-bench
	go -C tests/e2e/agents build -trimpath -o '$(abspath $(TARGET_DIR)/release)/opamp-go-server' ./server
	ROWS='$(ROWS)' OPAMP_OPERATOR_BIN='$(OPERATOR)' BENCH_BIN='$(abspath $(TARGET_DIR)/release)/' tests/bench/run.sh
	ROWS='$(ROWS)' OPAMP_OPERATOR_BIN='$(OPERATOR)' BENCH_BIN='$(abspath $(TARGET_DIR)/release)/' tests/bench/fleet.sh
	ROWS='$(ROWS)' OPAMP_OPERATOR_BIN='$(OPERATOR)' OPAMP_SUPERVISOR_BIN='$(SUPERVISOR)' \
	  BENCH_BIN='$(abspath $(TARGET_DIR)/release)/' tests/bench/supervisors.sh

.PHONY: bench-page
bench-page: controlplane dist ## Measure size, time and CPU of the live page for 10,000 agents; needs Chromium and two idle cores for four minutes
	$(call end_to_end,$(PAGE_BENCHMARK))

.PHONY: deny
deny: ## Check licences, sources and advisories of dependencies (needs cargo-deny)
	@command -v cargo-deny > /dev/null || { echo "cargo-deny is missing: cargo install --locked cargo-deny" >&2; exit 1; }
	cargo deny --locked check
