#!/usr/bin/env bash
# Runs a command with the oldest supported Rust, and a build directory of its own. The toolchain comes from rustup or,
# failing that, from conda-forge.
#
#   deploy/build/msrv.sh COMMAND..
set -euo pipefail

cd "$(dirname "$0")/../.."
version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml).0
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:?}/rust-$version
prefix=$CARGO_TARGET_DIR/toolchain

if [[ ! -d $prefix ]] && rustup toolchain install --no-self-update --profile minimal "$version"; then
    prefix=$(rustup run "$version" rustc --print sysroot)
elif [[ ! -x $prefix/bin/rustc ]]; then
    conda=$(type -P micromamba || type -P mamba || type -P conda) ||
        { echo "cannot install Rust $version: rustup, micromamba or conda is needed" >&2 && exit 1; }
    # Without its dependencies, the toolchain uses the system's C compiler, as that of rustup does.
    "$conda" create --quiet --yes --no-deps --prefix "$prefix" --override-channels --channel conda-forge \
        "rust=$version" "rust-std-$(uname -m)-unknown-linux-gnu=$version"
fi

export PATH=$prefix/bin:$PATH
[[ $(rustc --version) == "rustc $version "* ]] || { echo "$prefix does not have Rust $version" >&2 && exit 1; }
exec "$@"
