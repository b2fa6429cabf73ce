# The steps of .ci/run, in parallel jobs, and the checks that need further builds.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  CARGO_INCREMENTAL: 0
  # Tests that need network namespaces fail, instead of being skipped, if they cannot create them.
  MAINSTEM_REQUIRE_TOOLS: 1

jobs:
  check:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/setup
        with:
          cache: check
      - run: rustup component add rustfmt clippy
      - run: make lint-workflows
      - run: make deny ADVISORIES=1
      - run: make check
      - run: deploy/build/release.py libraries dist

  test:
    name: ${{ matrix.command }}
    runs-on: ubuntu-24.04
    container:
      # The tests use Debian's packages.
      image: rust:1.100-bookworm
      # The tests need an init process that reaps killed servers, and the right to create network namespaces.
      options: --init --privileged
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        command:
          - make demo demo-regions test
          - make test-rest SHARD=1/3
          - make test-rest SHARD=2/3
          - make test-rest SHARD=3/3
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/setup
        with:
          cache: test
          tools: ""
      - run: ${{ matrix.command }}

  # Compiles deploy/Dockerfile, and runs the image and a Debian package of its binary.
  image:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - run: make tools TOOLS="python deb install-test"
      - run: make test-image
