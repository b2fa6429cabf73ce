# The demos, tests and checks share the dev profile. `make install`, `make dist`, the benchmark and the torture runs use --release.
# Build output is kept outside the tree.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

export CARGO_TARGET_DIR ?= $(HOME)/.cache/mainstem/target
export PATH := $(PATH):$(HOME)/.cargo/bin

# The commit that `mainstem --version` names. It is empty outside a clone, unless the caller sets it.
ifeq ($(origin MAINSTEM_COMMIT),undefined)
MAINSTEM_COMMIT := $(if $(wildcard .git),$(shell git describe --always --dirty --abbrev=9 --exclude='*' 2>/dev/null))
endif
export MAINSTEM_COMMIT

ifneq (,$(shell command -v ccache 2>/dev/null))
# Keep a compiler that the caller has chosen. `make` defines CC and CXX by default, so `?=` would not work.
ifeq ($(origin CC),default)
export CC := ccache gcc
endif
ifeq ($(origin CXX),default)
export CXX := ccache g++
endif
endif

# RocksDB comes from one of three places:
# - ROCKSDB_PREFIX=dir: an installed shared library, in dir/lib and dir/include.
# - deploy/rocksdb.sh, the default on x86-64. The directory's name changes with the inputs of that build.
# - ROCKSDB=crate: the much slower build of the librocksdb-sys crate, the default elsewhere.
ifdef ROCKSDB_PREFIX
export ROCKSDB_LIB_DIR := $(abspath $(ROCKSDB_PREFIX))/lib
unexport ROCKSDB_STATIC
ROCKSDB_ENV := export ROCKSDB_LIB_DIR="$(ROCKSDB_LIB_DIR)"; unset ROCKSDB_STATIC
ROCKSDB_STEP := deploy/rocksdb-installed.sh "$(abspath $(ROCKSDB_PREFIX))"
else
ifeq ($(shell uname -sm),Linux x86_64)
ROCKSDB ?= $(CARGO_TARGET_DIR)/rocksdb-$(shell { grep -A1 -E '"(librocksdb|zstd|lz4)-sys"' Cargo.lock; cat deploy/rocksdb.sh; } | cksum | cut -d' ' -f1)
else
ROCKSDB ?= crate
endif
ifneq ($(ROCKSDB),crate)
export ROCKSDB_LIB_DIR := $(ROCKSDB)
export ROCKSDB_STATIC := 1
ROCKSDB_ENV := export ROCKSDB_LIB_DIR="$(ROCKSDB_LIB_DIR)" ROCKSDB_STATIC=1
ROCKSDB_STEP := deploy/rocksdb.sh "$(ROCKSDB_LIB_DIR)"
endif
endif

# PGO=1 selects the build with profile-guided optimisation, for every target that uses the optimised binary.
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

.PHONY: help deps env build build-dev install dist demo demo-regions check tidy fix bench torture clean-data
.PHONY: test test-all test-computing test-waiting test-python test-console test-monitoring test-backup test-dist test-upgrade

help: ## List the targets
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 17

deps: ## Check the build dependencies, and install missing ones when run as root on Debian
	@deploy/deps.sh
	@$(ROCKSDB_STEP)

env: ## Print the environment for running `cargo` directly: eval "$$(make env)"
	@echo 'export CARGO_TARGET_DIR="$(CARGO_TARGET_DIR)" CC="$(CC)" CXX="$(CXX)"'
	@echo '$(ROCKSDB_ENV)'

# Every cargo command selects the whole workspace, so that dependencies get the same features and are compiled only once.
# `--bin` then restricts the build to what that binary needs.
build: deps ## Build the optimised binary (server and command line); PGO=1 adds profile-guided optimisation
ifeq ($(PGO),1)
	@deploy/pgo.sh "$(dir $(MAINSTEM))"
else
	cargo build --release --locked --workspace --bin mainstem
endif

# `--examples` enables the features of dev-dependencies, so that `make test` reuses this build.
build-dev: deps ## Build the unoptimised binary that the demos and tests use
	cargo build --locked --workspace --bin mainstem --examples

install: build ## Install the optimised binary in ~/.local/bin, or under another PREFIX
	@mkdir -p "$(PREFIX)/bin"
	@strip -o "$(MAINSTEM).stripped" "$(MAINSTEM)"
	@install -m 755 "$(MAINSTEM).stripped" "$(PREFIX)/bin/mainstem"
	@echo "installed $(PREFIX)/bin/mainstem"
	@[[ ":$$PATH:" == *":$(PREFIX)/bin:"* ]] || echo "add it to your PATH: export PATH=\"$(PREFIX)/bin:\$$PATH\""

dist: $(if $(PROGRAM),,build) ## Build a tarball, a .deb and the Python wheel in DIST=dir; PROGRAM=file packages another binary
	@deploy/dist.sh "$(or $(PROGRAM),$(MAINSTEM))" "$(DIST)"

DEV_NOTICE := @[[ -n "$(PROGRAM)" ]] || echo '  This demo used the unoptimised test build. `make install` puts a much faster one into $(PREFIX)/bin.'

demo: $(if $(PROGRAM),,build-dev) ## Publish a file to three nodes and kill the leader; PROGRAM=file uses another binary
	@deploy/demo.sh "$(or $(PROGRAM),$(MAINSTEM_DEV))"
	$(DEV_NOTICE)

demo-regions: $(if $(PROGRAM),,build-dev) ## Mirror a stream, lose a region and fail back; PROGRAM=file uses another binary
	@deploy/demo-regions.sh "$(or $(PROGRAM),$(MAINSTEM_DEV))"
	$(DEV_NOTICE)

CARGO_TEST := env -u MAKEFLAGS -u MFLAGS cargo test --locked --workspace --no-fail-fast
TEST_PROGRAMS := $(patsubst tests/%/main.rs,%,$(wildcard tests/*/main.rs)) $(basename $(notdir $(wildcard tests/faults/tests/*.rs)))
# These tests are CPU-bound and do not depend on real time. They run at low priority beside the others, and print their
# output when they finish.
COMPUTING := machine simulation

test-all: ## Run `make test`, and the tests that need further tools: the console, monitoring, S3 and packages
	$(MAKE) test
	$(MAKE) --keep-going test-console test-monitoring test-backup test-dist

test: deps ## Run the tests of the server, the clients and the manual
	$(CARGO_TEST) --no-run
	$(MAKE) --jobs=2 --keep-going test-computing test-waiting

# These scenarios compare two runs. They keep normal priority, because that comparison has failed under CPU starvation.
REPLAYED := one_group changing_groups

test-computing:
	output=$$({ $(CARGO_TEST) --test simulation -- --exact $(REPLAYED) && \
	    nice -n 19 $(CARGO_TEST) $(addprefix --test ,$(COMPUTING)) -- --exact $(addprefix --skip ,$(REPLAYED)); } 2>&1) \
	    || { echo "$$output"; exit 1; }; echo "$$output"

# These tests mostly wait for server processes, so they run with more threads than there are cores. The Python tests
# use the least CPU time, so they run first, while the CPU-bound tests are still running.
test-waiting: export RUST_TEST_THREADS ?= $(shell echo $$(($$(nproc) * 2)))
test-waiting:
	$(MAKE) test-python
	$(CARGO_TEST) --lib --bins $(addprefix --test ,$(filter-out $(COMPUTING),$(TEST_PROGRAMS)))
	$(CARGO_TEST) --doc

# The Python tests use the development binary, or PROGRAM=file.
TESTED := MAINSTEM_PROGRAM="$(abspath $(or $(PROGRAM),$(MAINSTEM_DEV)))"
PYTEST := $(TESTED) src/python/venv.sh pytest -p no:cacheprovider

test-python: ## Test the Python client and the manual against the binary from `make test`
	@deploy/deps.sh python
	$(TESTED) MAINSTEM_SCENARIO_WORKER="$(CARGO_TARGET_DIR)/debug/examples/scenario-worker" src/python/check.sh

test-console: $(if $(PROGRAM),,build-dev) ## Test the web console in Chromium
	@deploy/deps.sh python console
	$(PYTEST) tests/console

test-monitoring: $(if $(PROGRAM),,build-dev) ## Test the alert rules and the dashboard with Prometheus
	@deploy/deps.sh python monitoring
	$(PYTEST) tests/monitoring

test-backup: $(if $(PROGRAM),,build-dev) ## Test backups with a local S3 server
	@deploy/deps.sh python
	$(PYTEST) tests/backup

test-dist: $(if $(PROGRAM),,build-dev) ## Build the packages, install them in temporary directories, and run the demo with them
	@deploy/deps.sh python deb dist-test
	$(PYTEST) tests/dist

# Released commits. Their binaries are built from git, and their data and nodes must work with every later version.
RELEASED ?= 3a0114e 3f70641

$(CARGO_TARGET_DIR)/released-%/mainstem: | deps
	deploy/released.sh "$*" "$@"

test-upgrade: $(RELEASED:%=$(CARGO_TARGET_DIR)/released-%/mainstem) ## Upgrade a cluster of each release node by node, under load
	for binary in $^; do MAINSTEM_RELEASED="$$binary" $(CARGO_TEST) --test cluster -- upgrade:: --ignored --nocapture; done

check: deps ## Check formatting, lints and API documentation
	cargo fmt --all --check
	cargo clippy --locked --workspace --all-targets -- -D warnings
	cargo check --locked --package mainstem-client # without the features that other crates enable
	cargo test --locked --workspace --quiet --test conventions tidy::
	RUSTDOCFLAGS="-D warnings" cargo doc --locked --workspace --no-deps --document-private-items

tidy: ## Check only the project's own lint rules
	cargo test --locked --workspace --test conventions tidy::

fix: ## Format the code and apply clippy's suggestions
	cargo fmt --all
	cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	cargo fmt --all

bench: export MAINSTEM_BENCH_SERVER ?= $(MAINSTEM)
bench: build ## Run all benchmarks, or one: make bench FIGURE=name
	cargo build --release --locked --workspace
	"$(CARGO_TARGET_DIR)/release/mainstem-bench" $(if $(FIGURE),--figure "$(FIGURE)") $(OPTIONS)

torture: export MAINSTEM_BIN ?= $(abspath $(MAINSTEM))
torture: build ## Run the long randomized tests: make torture ROUNDS=100 SCHEDULES=200 SEEDS=500 SEED=7
	ROUNDS=$(ROUNDS) $(if $(SEED),SEED=$(SEED)) cargo test --release --locked --workspace --test node -- torture:: --nocapture --test-threads=1
	ROUNDS=$(ROUNDS) $(if $(SEED),SEED=$(SEED)) cargo test --release --locked --workspace --test injection -- --nocapture
	ROUNDS=$(SCHEDULES) $(if $(SEED),SEED=$(SEED)) cargo test --release --locked --workspace --test cluster -- random_schedules --include-ignored --nocapture
	SEEDS=$(SEEDS) $(if $(SEED),SEED=$(SEED)) cargo test --release --locked --workspace --test simulation -- --nocapture --test-threads=1

clean-data: ## Remove the temporary files of interrupted demos and tests
	rm -rf -- "$${TMPDIR:-/tmp}"/mainstem-demo.* "$${TMPDIR:-/tmp}"/mainstem-test-*
