# Builds the artefacts of a tag, and attaches them to the workflow run. It publishes nothing to a registry.
# The jobs use no cache, so that the artefacts depend only on the tagged sources.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  DIST: dist

jobs:
  tag:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v6
      - run: make check-tag TAG="$GITHUB_REF_NAME"

  linux:
    name: ${{ matrix.name }}
    needs: tag
    runs-on: ubuntu-24.04
    # The binaries need a glibc at least as new as this image's.
    container: rust:1.95-bookworm
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: packages-and-wheel
            command: rustup component add llvm-tools && make dist
          - name: crates
            command: make crates
          - name: client-linux-x86_64
            command: make client
    steps:
      - uses: actions/checkout@v6
      # The runner's user owns the checkout, but the job runs as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make tools TOOLS="build python deb"
      - run: ${{ matrix.command }}
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.name }}
          path: ${{ env.DIST }}
          if-no-files-found: error

  # These jobs need Docker or macOS, so they do not run in a container.
  host:
    name: ${{ matrix.name }}
    needs: tag
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: image
            runner: ubuntu-24.04
            command: make image
          - name: client-macos-arm64
            runner: macos-15
            command: make client
          - name: client-macos-x86_64
            runner: macos-15-intel
            command: make client
    steps:
      - uses: actions/checkout@v6
      - if: runner.os == 'macOS'
        run: rustup toolchain install 1.95 --profile minimal && rustup default 1.95
      - run: ${{ matrix.command }}
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.name }}
          path: ${{ env.DIST }}
          if-no-files-found: error
