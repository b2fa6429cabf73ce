# Builds the artefacts of a tag, and creates a GitHub release. It also publishes the crates if the repository has the secret
# CARGO_REGISTRY_TOKEN, and the wheel if it has PYPI_TOKEN. A manual run builds and tests everything, and publishes nothing.
# The jobs use no cache, so that the artefacts depend only on the tagged sources.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

env:
  DIST: dist
  MAINTAINER: ${{ vars.MAINTAINER }}

jobs:
  tag:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v6
      - if: github.ref_type == 'tag'
        run: make check-tag TAG="$GITHUB_REF_NAME"

  linux:
    name: ${{ matrix.name }}
    needs: tag
    runs-on: ubuntu-24.04
    # The binaries need a glibc at least as new as this image's.
    container: rust:1.100-bookworm
    # Profile-guided optimisation compiles the server twice, and parts of that use one core.
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: packages
            command: rustup component add llvm-tools && make dist FORMATS="tar deb"
          - name: libraries
            command: deploy/build/release.py libraries "$DIST"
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

  macos:
    name: ${{ matrix.name }}
    needs: tag
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: client-macos-arm64
            runner: macos-15
            command: make client
          - name: client-macos-x86_64
            runner: macos-15-intel
            command: make client
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - run: ${{ matrix.command }}
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.name }}
          path: ${{ env.DIST }}
          if-no-files-found: error

  # Builds the image from the tarball, and runs the image and the Debian package that will be released.
  image:
    needs: linux
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
      - uses: actions/download-artifact@v7
        with:
          name: packages
          path: packages
      - run: make tools TOOLS="python deb install-test"
      - run: make test-image PACKAGES=packages
      - uses: actions/upload-artifact@v6
        with:
          name: image
          path: ${{ env.DIST }}
          if-no-files-found: error

  # Each step skips files that are already published, so the job can be repeated after a failure.
  publish:
    if: github.event_name == 'push'
    needs: [linux, macos, image]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          path: ${{ env.DIST }}
          merge-multiple: true
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - run: deploy/build/release.py publish-github "$DIST"
        env:
          GH_TOKEN: ${{ github.token }}
      - run: deploy/build/release.py publish-crates
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}
      - run: deploy/build/release.py publish-wheel "$DIST"
        env:
          TWINE_PASSWORD: ${{ secrets.PYPI_TOKEN }}
