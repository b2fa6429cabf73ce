# Tests and checks use the dev profile, which compiles a change in about a minute; the program that people run, the benchmark
# and the torture runs use --release. What is built is kept outside of the tree.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

export CARGO_TARGET_DIR ?= $(HOME)/.cache/mainstem/target
export PATH := $(PATH):$(HOME)/.cargo/bin

ifneq (,$(shell command -v ccache 2>/dev/null))
# Unless they were set from outside: `make` has defaults of its own.
ifeq ($(origin CC),default)
export CC := ccache gcc
endif
ifeq ($(origin CXX),default)
export CXX := ccache g++
endif
endif

# RocksDB is compiled beforehand where deploy/rocksdb.sh can do it, 5 minutes of two cores; by its crate, 25 minutes, elsewhere
# or with ROCKSDB=crate. The directory's name changes with whatever the library is made from.
ifndef ROCKSDB
ifeq ($(shell uname -sm),Linux x86_64)
ROCKSDB := $(CARGO_TARGET_DIR)/rocksdb-$(shell { grep -A1 -E '"(librocksdb|zstd|lz4)-sys"' Cargo.lock; cat deploy/rocksdb.sh; } | cksum | cut -d' ' -f1)
else
ROCKSDB := crate
endif
endif
ifneq ($(ROCKSDB),crate)
export ROCKSDB_LIB_DIR := $(ROCKSDB)
export ROCKSDB_STATIC := 1
endif

MAINSTEM := $(CARGO_TARGET_DIR)/release/mainstem
PREFIX ?= $(HOME)/.local
ROUNDS ?= 100
SCHEDULES ?= 200
SEEDS ?= 500
FIGURE ?=

.PHONY: help deps env build install demo demo-regions test test-computing test-waiting test-python test-upgrade check tidy fix bench torture clean-data

help: ## These lines
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 14

deps: ## Check what is needed, install what is missing (as root on Debian), else say what to install
	@deploy/deps.sh
	@[[ "$(ROCKSDB)" == crate ]] || deploy/rocksdb.sh "$(ROCKSDB)"

env: ## What `cargo` needs to build the same by hand: eval "$$(make env)"
	@echo 'export CARGO_TARGET_DIR="$(CARGO_TARGET_DIR)" CC="$(CC)" CXX="$(CXX)"'
	@[[ "$(ROCKSDB)" == crate ]] || echo 'export ROCKSDB_LIB_DIR="$(ROCKSDB)" ROCKSDB_STATIC=1'

# Always the whole workspace: a part of it would have other features of its dependencies, and RocksDB another build.
build: deps ## The server and command line, and the preload library of the tests
	cargo build --release --locked --workspace

install: build ## Copy the program to ~/.local/bin, or to that of another PREFIX
	@mkdir -p "$(PREFIX)/bin"
	@install -m 755 "$(MAINSTEM)" "$(PREFIX)/bin/mainstem"
	@echo "installed $(PREFIX)/bin/mainstem"
	@[[ ":$$PATH:" == *":$(PREFIX)/bin:"* ]] || echo "that is not in your PATH yet: export PATH=\"$(PREFIX)/bin:\$$PATH\""

demo: $(if $(PROGRAM),,build) ## The main job on a real file, with a kill -9 on the way; of another program with PROGRAM=file
	@deploy/demo.sh "$(or $(PROGRAM),$(MAINSTEM))"
	@[[ -n "$(PROGRAM)" ]] || echo '  `make install` puts it into $(PREFIX)/bin, so that `mainstem` is enough'

demo-regions: $(if $(PROGRAM),,build) ## Two regions: a mirror, a lost region, and the stream given back; of another program with PROGRAM=file
	@deploy/demo-regions.sh "$(or $(PROGRAM),$(MAINSTEM))"

# Always the whole workspace: a part of it would have other features of its dependencies, which would be compiled again.
CARGO_TEST := env -u MAKEFLAGS -u MFLAGS cargo test --locked --workspace --no-fail-fast
TEST_PROGRAMS := $(patsubst tests/%/main.rs,%,$(wildcard tests/*/main.rs)) $(basename $(notdir $(wildcard tests/faults/tests/*.rs)))
# These only compute, and depend on no clock: they get the processor time that the others leave, and report at their end.
COMPUTING := machine simulation

test: deps ## Everything that must pass
	$(CARGO_TEST) --no-run
	$(MAKE) --jobs=2 --keep-going test-computing test-waiting

# One test compares two runs, which have differed when they were starved of processor time.
test-computing:
	said=$$({ $(CARGO_TEST) --test simulation the_same_seed && \
	    nice -n 19 $(CARGO_TEST) $(addprefix --test ,$(COMPUTING)) -- --skip the_same_seed; } 2>&1) || { echo "$$said"; exit 1; }; echo "$$said"

# These mostly wait for their processes: more at a time than there are processors.
test-waiting: export RUST_TEST_THREADS ?= $(shell echo $$(($$(nproc) * 2)))
test-waiting:
	$(CARGO_TEST) --lib --bins $(addprefix --test ,$(filter-out $(COMPUTING),$(TEST_PROGRAMS)))
	$(CARGO_TEST) --doc
	$(MAKE) test-python

test-python: ## Only the Python client, against the program that `make test` has built
	MAINSTEM_PROGRAM="$(CARGO_TARGET_DIR)/debug/mainstem" src/python/check.sh

# The program that was released, built from git beside today's; its data and its nodes must work with every later one.
RELEASED := 3a0114e
RELEASED_PROGRAM := $(CARGO_TARGET_DIR)/released-$(RELEASED)/mainstem

$(RELEASED_PROGRAM): | deps
	deploy/released.sh "$(RELEASED)" "$@"

test-upgrade: $(RELEASED_PROGRAM) ## A cluster of the released program is upgraded node by node, under load
	MAINSTEM_RELEASED="$(RELEASED_PROGRAM)" cargo test --locked --workspace --test cluster -- upgrade:: --ignored --nocapture

check: deps ## Formatting, lints, rules of the house, documentation; changes nothing
	cargo fmt --all --check
	cargo clippy --locked --workspace --all-targets -- -D warnings
	cargo check --locked --package mainstem-client # with its own features: users have no others
	cargo test --locked --workspace --quiet --test house tidy::
	RUSTDOCFLAGS="-D warnings" cargo doc --locked --workspace --no-deps --document-private-items

tidy: ## Only the rules of the house
	cargo test --locked --workspace --test house tidy::

fix: ## Format, and apply what clippy can
	cargo fmt --all
	cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	cargo fmt --all

bench: build ## All figures, or one: make bench FIGURE=name
	cargo build --release --locked --workspace --example mainstem-bench
	"$(CARGO_TARGET_DIR)/release/examples/mainstem-bench" $(if $(FIGURE),--figure "$(FIGURE)")

torture: build ## Crash rounds, fault schedules of clusters, simulated clusters: make torture ROUNDS=100 SCHEDULES=200 SEEDS=500 SEED=7
	ROUNDS=$(ROUNDS) $(if $(SEED),SEED=$(SEED)) cargo test --release --locked --workspace --test node -- torture:: --nocapture --test-threads=1
	ROUNDS=$(ROUNDS) $(if $(SEED),SEED=$(SEED)) cargo test --release --locked --workspace --test accidents -- --nocapture
	ROUNDS=$(SCHEDULES) $(if $(SEED),SEED=$(SEED)) cargo test --release --locked --workspace --test cluster -- random_schedules --include-ignored --nocapture
	SEEDS=$(SEEDS) $(if $(SEED),SEED=$(SEED)) cargo test --release --locked --workspace --test simulation -- --nocapture --test-threads=1

clean-data: ## Remove what demos and tests that were cut short left in the temporary directory
	rm -rf -- "$${TMPDIR:-/tmp}"/mainstem-demo.* "$${TMPDIR:-/tmp}"/mainstem-test-*
