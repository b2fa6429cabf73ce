# The demos, tests and checks share the dev profile. `make install`, `make dist`, the benchmark and the torture runs use --release.
# Build output is kept outside the tree.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

export CARGO_TARGET_DIR ?= $(HOME)/.cache/mainstem/target
$(if $(word 2,$(CARGO_TARGET_DIR)),$(error CARGO_TARGET_DIR must not contain spaces, but is '$(CARGO_TARGET_DIR)'))
override CARGO_TARGET_DIR := $(abspath $(CARGO_TARGET_DIR))
MAKEFLAGS += --no-print-directory
export PATH := $(PATH):$(HOME)/.cargo/bin

# The commit that `mainstem --version` names. It is empty outside a clone, unless the caller sets it.
ifeq ($(origin MAINSTEM_COMMIT),undefined)
MAINSTEM_COMMIT := $(if $(wildcard .git),$(shell git describe --always --dirty --abbrev=9 --exclude='*' 2>/dev/null))
endif
export MAINSTEM_COMMIT

# By default, the dev profile uses an installed RocksDB if one is available, and deploy/build/rocksdb.sh compiles it otherwise.
# - ROCKSDB_PREFIX=dir: every profile uses the shared library that is installed in dir.
# - ROCKSDB=source: every profile uses deploy/build/rocksdb.sh.
# - ROCKSDB=crate: every profile uses the much slower build of the librocksdb-sys crate.
ifdef ROCKSDB_PREFIX
unexport ROCKSDB_STATIC
ROCKSDB_ENV := lib=$$(deploy/build/rocksdb-installed.sh "$(abspath $(ROCKSDB_PREFIX))"); printf 'export ROCKSDB_LIB_DIR=%q\n' "$$lib"
else ifeq ($(ROCKSDB),crate)
ROCKSDB_ENV := echo 'export ROCKSDB_COMPILE=1'
else ifeq ($(ROCKSDB),source)
ROCKSDB_ENV := echo 'export ROCKSDB_DEV_LIB_DIR='
else ifeq ($(ROCKSDB),)
ROCKSDB_ENV := printf 'export ROCKSDB_DEV_LIB_DIR=%q\n' "$$(deploy/build/rocksdb-installed.sh --detect "$(CARGO_TARGET_DIR)")"
else
$(error ROCKSDB must be source or crate, not '$(ROCKSDB)'; use ROCKSDB_PREFIX for an installed library)
endif

# `deps` writes Cargo's environment to this file after it has installed the tools, so that every build gets the same one.
ENV_FILE := $(CARGO_TARGET_DIR)/env.sh
WITH_ENV := source "$(ENV_FILE)";

# PGO=1 selects the build with profile-guided optimisation, for every target that uses the optimised binary. Packages
# use it by default.
PGO ?= $(if $(filter dist,$(MAKECMDGOALS)),1,0)
ifeq ($(PGO),1)
MAINSTEM := $(CARGO_TARGET_DIR)/pgo/mainstem
else ifeq ($(filter-out 0,$(PGO)),)
MAINSTEM := $(CARGO_TARGET_DIR)/release/mainstem
else
$(error PGO must be 1 or 0, not '$(PGO)')
endif
MAINSTEM_DEV := $(CARGO_TARGET_DIR)/debug/mainstem
PREFIX ?= $(HOME)/.local
DIST ?= $(CARGO_TARGET_DIR)/dist
ROUNDS ?= 100
SCHEDULES ?= 200
SEEDS ?= 500
FIGURE ?=
OPTIONS ?=

.PHONY: help deps env python build build-dev install dist dist-check demo demo-regions check lint tidy fix bench torture clean-data
.PHONY: check-size baseline
.PHONY: test test-all test-rest test-python test-console test-monitoring test-backup test-kafka test-stubs test-dist test-kubernetes test-upgrade soak

help: ## List the targets
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 17

deps: ## Check the build dependencies, and install the missing ones
	@deploy/build/deps.sh >&2
	@mkdir -p "$(CARGO_TARGET_DIR)"
	@{ deploy/build/deps.sh --env; $(ROCKSDB_ENV); } >"$(ENV_FILE).$$$$"; mv "$(ENV_FILE).$$$$" "$(ENV_FILE)"

env: deps ## Set up a shell for the demo's binary, the Python client and `cargo`: eval "$(make env)"
	@cat "$(ENV_FILE)"
	@echo 'export CARGO_TARGET_DIR="$(CARGO_TARGET_DIR)"'
	@echo "export PATH=\"$(CARGO_TARGET_DIR)/debug:$$(src/python/venv.sh --bin):\$$PATH\""

python: ## Install the Python client and nats-py in a virtual environment, which `make env` puts on the PATH
	@deploy/build/deps.sh python
	@src/python/venv.sh python -c ''

# Every cargo command selects the whole workspace, so that dependencies get the same features and are compiled only once.
# `--bin` then restricts the build to what that binary needs.
RELEASE_BUILD := --release --locked --workspace --bin mainstem
# `--examples` enables the features of dev-dependencies, so that `make test` reuses this build.
DEV_BUILD := --locked --workspace --bin mainstem --examples

build: deps ## Build the optimised binary (server and command line); PGO=1 adds profile-guided optimisation
ifeq ($(PGO),1)
	@$(WITH_ENV) deploy/build/pgo.sh "$(dir $(MAINSTEM))"
else
	@$(WITH_ENV) cargo build $(RELEASE_BUILD)
endif

build-dev: deps ## Build the unoptimised binary that the demos and tests use
	@$(WITH_ENV) cargo build $(DEV_BUILD)

install: build ## Install the optimised binary in ~/.local/bin, or under another PREFIX
	@mkdir -p "$(PREFIX)/bin"
	@strip -o "$(MAINSTEM).stripped" "$(MAINSTEM)"
	@install -m 755 "$(MAINSTEM).stripped" "$(PREFIX)/bin/mainstem"
	@echo "installed $(PREFIX)/bin/mainstem"
	@[[ ":$$PATH:" == *":$(PREFIX)/bin:"* ]] || echo "add it to your PATH: export PATH=\"$(PREFIX)/bin:\$$PATH\""

dist-check:
	@deploy/build/dist.sh --check

dist: $(if $(PROGRAM),,dist-check build) ## Build a tarball, a .deb and the Python wheel in DIST=dir; PROGRAM=file packages another binary
	@deploy/build/dist.sh "$(or $(PROGRAM),$(MAINSTEM))" "$(DIST)"

NEXT_STEPS := @[[ -n "$(PROGRAM)" ]] || printf '%s\n' '' \
    '  To continue with the binary that was just built, follow docs/start/quick-start.md after:' '' \
    '      make python           \# only for the Python steps' \
    '      eval "$$(make env)"    \# in each terminal; puts `mainstem` on the PATH' \
    '      mainstem dev --nodes 3 --nats' '' \
    '  This build is unoptimised. `make install` puts a much faster one into $(PREFIX)/bin.'

demo: $(if $(PROGRAM),,build-dev) ## Publish a file to three nodes and kill the leader; PROGRAM=file uses another binary
	@deploy/demo/demo.sh "$(or $(PROGRAM),$(MAINSTEM_DEV))"
	$(NEXT_STEPS)

demo-regions: $(if $(PROGRAM),,build-dev) python ## Deploy two secure regions, lose one and fail back; PROGRAM=file uses another binary
	@PYTHON="$$(src/python/venv.sh --bin)/python" deploy/demo/demo-regions.sh "$(or $(PROGRAM),$(MAINSTEM_DEV))"
	$(NEXT_STEPS)

# The Python tests use the development binary, or PROGRAM=file.
TESTED := MAINSTEM_PROGRAM="$(abspath $(or $(PROGRAM),$(MAINSTEM_DEV)))" \
    MAINSTEM_SCENARIO_WORKER="$(CARGO_TARGET_DIR)/debug/examples/scenario-worker"
PYTEST := $(TESTED) src/python/venv.sh --all pytest -p no:cacheprovider -o tmp_path_retention_policy=failed
# The runner starts the Rust tests itself, so it needs the variable that `cargo test` would set.
RUN_TESTS := $(WITH_ENV) set -f; CARGO_BIN_EXE_mainstem="$(MAINSTEM_DEV)" $(TESTED) \
    exec env -u MAKEFLAGS -u MFLAGS "$${PYTHON:-python3}" tests/support/runner/main.py

test: build-dev ## Run the quick tests of every layer; ONLY=text runs any tests whose names contain the text
	@deploy/build/deps.sh python
	@$(RUN_TESTS) quick $(ONLY)

# LINT=1 also runs `make lint`, at the lowest priority.
test-all: ## Run every test of CI, including those that need further tools
test-rest: ## Run the tests that `make test` omits; SHARD=i/n runs one of n parts, also of test-all
test-all test-rest: test-%: build-dev
	@deploy/build/deps.sh python console curl go java monitoring deb dist-test buf helm || echo 'The tests that need these tools will fail.'
	@$(RUN_TESTS) $(if $(SHARD),--shard=$(SHARD)) $(SKIP:%=--skip=%) $(if $(filter 1,$(LINT)),--lint) $* $(ONLY)

test-python: $(if $(PROGRAM),,build-dev) python ## Test the Python client, the NATS listener and the manual
	@deploy/build/deps.sh curl
	$(TESTED) src/python/venv.sh pytest src/python/tests
	$(TESTED) src/python/venv.sh pytest tests/external/nats
	$(TESTED) src/python/venv.sh pytest tests/external/manual

test-console: $(if $(PROGRAM),,build-dev) ## Test the web console in Chromium, and logins with Glewlwyd
	@deploy/build/deps.sh python console
	$(PYTEST) tests/external/console

test-monitoring: $(if $(PROGRAM),,build-dev) ## Test the alert rules and the dashboard with Prometheus
	@deploy/build/deps.sh python monitoring
	$(PYTEST) tests/external/monitoring

test-backup: $(if $(PROGRAM),,build-dev) ## Test backups and tiering with a local S3 server; WEED=file uses SeaweedFS
	@deploy/build/deps.sh python
	$(PYTEST) tests/external/backup

test-kafka: $(if $(PROGRAM),,build-dev) ## Test the Kafka listener with librdkafka, kafka-python and aiokafka
	@deploy/build/deps.sh python
	$(PYTEST) tests/external/kafka

test-openapi: $(if $(PROGRAM),,build-dev) ## Test the HTTP routes against their OpenAPI document, with schemathesis
	@deploy/build/deps.sh python
	$(PYTEST) tests/external/openapi

test-go: $(if $(PROGRAM),,build-dev) ## Test the Go library, also across a leader's kill and a region failover
	@deploy/build/deps.sh python go
	$(PYTEST) tests/external/go

test-stubs: $(if $(PROGRAM),,build-dev) ## Lint the protocol, and test its service configuration with grpc-java and grpcio
	@deploy/build/deps.sh python java buf
	$(PYTEST) tests/external/stubs

test-dist: $(if $(PROGRAM),,build-dev) ## Build the packages, install them in temporary directories, and run the demo with them
	@deploy/build/deps.sh python deb dist-test helm
	$(PYTEST) tests/external/dist

test-kubernetes: $(if $(PROGRAM),,build-dev) ## Install, scale and repair the Helm chart on a private Kubernetes control plane
	@deploy/build/deps.sh python network helm kubernetes
	$(TESTED) src/python/venv.sh python tests/external/kubernetes/isolated.py

soak: $(if $(PROGRAM),,build) ## Mix all protocols with kills, and check that resource use levels off: make soak MINUTES=120
	@deploy/build/deps.sh python
	MAINSTEM_PROGRAM="$(abspath $(or $(PROGRAM),$(MAINSTEM)))" src/python/venv.sh --all pytest -p no:cacheprovider -s tests/external/soak

# Released commits. Their binaries are built from git, and every later version must open their data.
RELEASED ?= 3a0114e 3f70641 4385113 5a186d64 373eedb9 e73d651a

$(CARGO_TARGET_DIR)/released-%/mainstem: | deps
	@$(WITH_ENV) deploy/build/released.sh "$*" debug "$@"

$(CARGO_TARGET_DIR)/baseline-%/mainstem: | deps
	@$(WITH_ENV) deploy/build/released.sh "$*" release "$@"

baseline: $(CARGO_TARGET_DIR)/baseline-$(lastword $(RELEASED))/mainstem ## Build the latest release's optimised binary, and print its path
	@echo "$<"

# Binaries before 4385113 do not record the directory of a shared RocksDB.
test-upgrade: $(patsubst %,$(CARGO_TARGET_DIR)/released-%/mainstem,$(lastword $(RELEASED)) $(RELEASED)) | deps ## Upgrade the latest release node by node under load, and migrate the others
	@$(WITH_ENV) MAINSTEM_RELEASED="$<" cargo test --locked --workspace --test cluster -- upgrade:: --ignored --nocapture
	MAINSTEM_RELEASED="$<" $(PYTEST) tests/external/standby/test_released.py
	MAINSTEM_RELEASED="$<" $(PYTEST) tests/external/kafka/test_stored_batches.py -k released
	for protocol in kafka nats; do MAINSTEM_RELEASED="$<" \
	    $(PYTEST) tests/external/$$protocol/test_import.py -k a_release_began; done
	@$(WITH_ENV) for release in $(RELEASED); do \
	    LD_LIBRARY_PATH="$${ROCKSDB_LIB_DIR:-$${ROCKSDB_DEV_LIB_DIR:-}}$${LD_LIBRARY_PATH:+:$$LD_LIBRARY_PATH}" \
	    MAINSTEM_RELEASED="$(CARGO_TARGET_DIR)/released-$$release/mainstem" \
	    $(PYTEST) tests/external/upgrade/test_old_node.py -k "$$release"; done
	@$(WITH_ENV) $(PYTEST) tests/external/upgrade/test_released_manual.py

check: lint tidy ## Check formatting, lints, project rules and API documentation
	@$(WITH_ENV) cargo check --locked --package mainstem-client # without the features that other crates enable
	@$(WITH_ENV) RUSTDOCFLAGS="-D warnings" cargo doc --locked --keep-going --workspace --no-deps --document-private-items

check-size: deps ## Compare each crate's machine code with its budget; PROFILE=release checks the optimised build
	@$(WITH_ENV) "$${PYTHON:-python3}" deploy/build/code_size.py $(if $(filter release,$(PROFILE)),$(RELEASE_BUILD),$(DEV_BUILD))

# The formatters, linters and type checks.
lint: deps
	cargo fmt --all --check
	@$(WITH_ENV) cargo clippy --locked --keep-going --workspace --all-targets -- -D warnings
	src/python/check.sh

tidy: deps ## Check only the project's own lint rules
	@$(WITH_ENV) cargo test --locked --workspace --test conventions tidy::

fix: deps ## Format the code and apply clippy's suggestions
	cargo fmt --all
	@$(WITH_ENV) cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	cargo fmt --all

bench: export MAINSTEM_BENCH_SERVER ?= $(MAINSTEM)
bench: build ## Run all benchmarks, or one: make bench FIGURE=name
	@$(WITH_ENV) cargo build --release --locked --workspace
	"$(CARGO_TARGET_DIR)/release/mainstem-bench" $(if $(FIGURE),--figure "$(FIGURE)") $(OPTIONS)

ifneq ($(TORTURE_PROFILE),dev)
torture: export MAINSTEM_BIN ?= $(abspath $(MAINSTEM))
torture: build
endif
torture: deps ## Try new seeds of the randomised tests: make torture MINUTES=30, or ROUNDS=100 SCHEDULES=200 SEEDS=500
	@$(WITH_ENV) ROUNDS=$(ROUNDS) SCHEDULES=$(SCHEDULES) SEEDS=$(SEEDS) tests/support/runner/torture.sh

clean-data: ## Remove the temporary files of interrupted demos and tests
	rm -rf -- "$${TMPDIR:-/tmp}"/mainstem-demo.* "$${TMPDIR:-/tmp}"/mainstem-test-*

include $(wildcard deploy/build/*.mk)
