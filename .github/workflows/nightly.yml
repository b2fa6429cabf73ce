# The tests that are too slow for every commit, or that try new random inputs.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: 0

jobs:
  upgrade:
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      options: --init
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          # Earlier releases are built from the history.
          fetch-depth: 0
      - uses: ./.github/actions/setup
        with:
          cache: upgrade
      - run: make test-upgrade

  simulation:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/setup
        with:
          cache: simulation
      # The log ends with the commands that replay the failing seeds.
      - run: make torture PART='simulation properties schedules crashes' MINUTES=100
      # Only the optimised build shows code that several crates compile.
      - run: make check-size PROFILE=release

  fuzz:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/setup
        with:
          cache: fuzz
      - run: make fuzz MINUTES=20
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: fuzz-failures
          path: ~/.cache/mainstem/target/fuzz/failures

  # No other job compiles for macOS before a release.
  client:
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - run: make client
