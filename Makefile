CARGO ?= cargo
TARGET_DIR = $(or $(CARGO_TARGET_DIR),target)
VENV = $(abspath $(TARGET_DIR))/venv

# Minimum single-node no-op throughput, as a fraction of a bare wasmtime loop. Catches order-of-magnitude regressions.
OF_BARE ?= 0.03
FUZZ_TARGETS ?= wire handshake job_file layer
FUZZ_SECONDS ?= 600
TIER ?= quick
# With --examples, Cargo selects the same features as for the tests, which then reuse this build.
DEBUG_BUILD = $(CARGO) build --locked --workspace --bin swarm --examples

.PHONY: help setup demo test test-full test-vm fix build bench docs dist fuzz deny

help: ## List these targets
	@sed -n 's/^\([a-z-]*\):.* ## /\1|/p' Makefile | awk -F'|' '{ printf "make %-10s %s\n", $$1, $$2 }'

setup: ## Install what building and testing need, as the other targets do; TIER=full includes the slow tests
	@.ci/setup
	@.ci/setup-tests $(TIER)
	@.ci/setup-nextest
	@.ci/setup-python

demo: ## Run a job on three nodes and destroy its submitter; UI=1 keeps them running, BIN=FILE skips the build
ifndef BIN
	@.ci/setup
	$(DEBUG_BUILD)
endif
	examples/demo.sh $(or $(BIN),$(TARGET_DIR)/debug/swarm)

test: ## Run the lints and the quick tests, as CI does for every change
	@.ci/test quick

test-full: ## Also run the slow tests: whole corpora, more simulator seeds, Snakemake and the browser
	@.ci/test full

test-vm: ## Test the package, systemd, Slurm and power loss in a virtual machine; needs root, BIN=FILE skips the build
	@$(MAKE) --no-print-directory setup
ifndef BIN
	$(DEBUG_BUILD)
endif
	.ci/test-vm $(or $(BIN),$(TARGET_DIR)/debug/swarm)

fix: ## Format the code
	$(CARGO) fmt --all
	@.ci/setup-python
	.ci/lint-python --fix

build: ## Build optimised swarm and swarm-sim in target/release
	@.ci/setup
	$(CARGO) build --release --locked --workspace --bin swarm --bin swarm-sim

bench: build ## Measure throughput and latency; bench/README.md has the comparisons with other tools
	$(TARGET_DIR)/release/swarm-sim bench --at-least $(OF_BARE)

docs: setup ## Build the documentation site in target/site, check its links and run its commands; needs mdbook
	$(DEBUG_BUILD)
	docs/site/build $(TARGET_DIR)/debug/swarm $(TARGET_DIR)/site
	PATH="$(VENV)/bin:$$PATH" docs/site/check-commands $(TARGET_DIR)/debug/swarm

dist: ## Build the release packages in dist/; ARCH=aarch64 cross-compiles, BIN=FILE packages an existing binary
	packaging/dist $(BIN)

# RUSTC_BOOTSTRAP lets the stable compiler accept cargo-fuzz's flags. The fuzzed code is safe Rust, so a sanitizer would only slow it down.
fuzz: ## Run each fuzz target for FUZZ_SECONDS; needs cargo-fuzz
	set -e; for target in $(FUZZ_TARGETS); do \
	    RUSTC_BOOTSTRAP=1 $(CARGO) fuzz run --sanitizer none --debug-assertions --codegen-units 16 $$target -- \
	        -max_total_time=$(FUZZ_SECONDS) -max_len=16384 -len_control=0 -timeout=20 -print_final_stats=1; \
	done

deny: ## Check the dependencies for advisories, licences and duplicates; needs cargo-deny
	$(CARGO) deny --locked check $(DENY_FLAGS)
