name: Set up
description: Installs tools and restores compiled dependencies, in a job that runs in the Rust image.

inputs:
  cache:
    description: Name of the cache. Jobs that compile the same dependencies share one.
    required: true
  tools:
    description: Tasks of deploy/build/deps.sh, or an empty string for the tools of every test.
    default: build python

runs:
  using: composite
  steps:
    # The runner's user owns the checkout, but the job runs as root.
    - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      shell: bash
    # Provides a compiled RocksDB, and the tools that Debian lacks.
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    - uses: actions/cache@v5
      with:
        path: |
          /usr/local/cargo/registry
          ~/.cache/mainstem
        key: ${{ inputs.cache }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.cargo/**', '.github/**', 'deploy/build/**') }}
    - run: make tools ${TASKS:+"TOOLS=$TASKS"}
      shell: bash
      env:
        TASKS: ${{ inputs.tools }}
