.PHONY: docs

docs: ## Build the manual as a site with search, in book/ of the build directory
	@deploy/build/docs.sh "$(CARGO_TARGET_DIR)/book"
