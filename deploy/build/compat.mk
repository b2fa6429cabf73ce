# Compares the libraries with their releases. These targets need the Git history.

.PHONY: check-api check-api-python check-api-rust

# The release to compare with.
API_RELEASE ?= $(lastword $(RELEASED))

check-api: check-api-python check-api-rust ## Check that the Rust crates and the Python package keep their released API

check-api-python check-api-rust: check-api-%:
	@tests/support/compat/check.sh $* $(API_RELEASE)
