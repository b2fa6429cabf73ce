# Release artefacts, and the checks that the workflows run besides the tests. No target publishes anything.

.PHONY: tools deny lint-workflows fuzz check-tag crates client image test-install test-image

VERSION := $(shell sed -n 's/^version = "\(.*\)"$$/\1/p' Cargo.toml)
# Where deploy/build/deps.sh puts the programs that it downloads.
DOWNLOADS := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/mainstem
TOOLS ?= build python deb console monitoring nats curl go java dist-test network buf helm

tools: ## Install the tools of every test on Debian, or only TOOLS="build python"; needs root or sudo
	@deploy/build/deps.sh --install $(TOOLS)

deny: ## Check the licences, sources and duplicate versions of the Rust dependencies; ADVISORIES=1 also downloads and checks advisories
	@deploy/build/deps.sh cargo-deny
	@PATH="$(DOWNLOADS)/cargo-deny/bin:$$PATH" cargo-deny --locked check --config deploy/build/deny.toml licenses bans sources \
	    $(if $(filter 1,$(ADVISORIES)),advisories)

lint-workflows: ## Check the GitHub workflows with actionlint
	@deploy/build/deps.sh actionlint
	@PATH="$(DOWNLOADS)/actionlint/bin:$$PATH" actionlint .github/workflows/*.yml

fuzz: ## Fuzz the NATS and Kafka parsers: make fuzz MINUTES=1
	@tests/external/fuzz/run.sh "$(CARGO_TARGET_DIR)/fuzz" "$(or $(MINUTES),1)"

check-tag: ## Check that TAG=vX.Y.Z names the current version, and that the changelog describes it
	@[[ "$${TAG:-}" == "v$(VERSION)" ]] || { echo "TAG must be v$(VERSION), not '$${TAG:-}'" >&2 && exit 1; }
	@grep -qE '^## $(VERSION) \([0-9-]+\)$$' CHANGELOG.md || { echo 'CHANGELOG.md has no dated section for $(VERSION)' >&2 && exit 1; }

crates: ## Package the protocol and client crates in DIST=dir, and check that they compile
	cargo package --locked --package mainstem-protocol --package mainstem-client
	@mkdir -p "$(DIST)"
	cp "$(CARGO_TARGET_DIR)"/package/mainstem-{protocol,client}-$(VERSION).crate "$(DIST)"

# This target also runs on macOS, so it does not depend on `deps`.
client: ## Build a tarball of the client-only binary in DIST=dir; needs only Rust, a C compiler and Python
ifndef PROGRAM
	cargo rustc --release --locked --package mainstem-cli --bin mainstem-cli -- -Cstrip=symbols
endif
	@deploy/build/client.sh "$(or $(PROGRAM),$(CARGO_TARGET_DIR)/release/mainstem-cli)" "$(DIST)"

image: ## Build the container image mainstem:VERSION, and save it in DIST=dir for `docker load`; PACKAGES=dir reuses `make dist`
ifdef PACKAGES
	deploy/build/image.sh "$(PACKAGES)" --tag mainstem:$(VERSION)
else
	docker build --file deploy/Dockerfile --build-arg COMMIT="$(MAINSTEM_COMMIT)" --tag mainstem:$(VERSION) .
endif
	@mkdir -p "$(DIST)"
	docker save mainstem:$(VERSION) | gzip >"$(DIST)/mainstem-image-$(VERSION)-linux-$$(uname -m).tar.gz"

TEST_INSTALL := deploy/build/deps.sh python deb install-test; PACKAGES="$(PACKAGES)" src/python/venv.sh --all \
    pytest -p no:cacheprovider tests/external/install

test-install: $(if $(PROGRAM)$(PACKAGES),,dist-check build) ## Run the image and the .deb on minimal Debian; accepts PROGRAM=file or PACKAGES=dir
	@export MAINSTEM_PROGRAM="$(abspath $(or $(PROGRAM),$(MAINSTEM)))"; $(TEST_INSTALL)

test-image: image ## Build the image, and run the tests of test-install with it
	@export TESTED_IMAGE=mainstem:$(VERSION); $(TEST_INSTALL)
