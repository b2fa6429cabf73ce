#!/usr/bin/env bash
# Builds the `mainstem` binary of an earlier commit into FILE, reusing compiled dependencies where possible.
#
#   deploy/build/released.sh COMMIT debug|release FILE
set -euo pipefail

commit=${1:?a commit is needed} profile=${2:?a profile is needed} file=${3:?a file is needed}
cd "$(dirname "$0")/../.."
root=$PWD
tree=$(mktemp -d "${TMPDIR:-/tmp}/mainstem-released.XXXXXX")
trap 'rm -rf -- "$tree"' EXIT
git archive "$commit" | tar -x -C "$tree"
# Change the version of every workspace crate, so that Cargo does not share generated protocol code between commits.
find "$tree" -name Cargo.toml -exec sed -i "0,/^version = \"\(.*\)\"/s//version = \"\1+$commit\"/" {} +
sed -i "/^name = \"mainstem[a-z-]*\"$/{n;s/\"$/+$commit\"/}" "$tree/Cargo.lock"
# Released code cannot follow the lints of later compilers. RUSTFLAGS would also recompile the dependencies.
export RUSTC_WORKSPACE_WRAPPER=$tree/cap-lints
printf '#!/bin/sh\nexec "$@" --cap-lints allow\n' >"$RUSTC_WORKSPACE_WRAPPER"
chmod +x "$RUSTC_WORKSPACE_WRAPPER"
export MAINSTEM_COMMIT=$commit

if [[ $profile == release ]]; then
    options=(--release)
else
    options=(--examples)
    # Use the current profiles, because different ones would recompile every dependency.
    sed -i '/^# One profile for everything/,$d; /^\[profile\./,$d' "$tree/Cargo.toml"
    sed -n '/^\[profile\./,$p' "$root/Cargo.toml" >>"$tree/Cargo.toml"
    # Earlier releases expect the caller to provide RocksDB.
    if [[ -z ${ROCKSDB_LIB_DIR:=${ROCKSDB_DEV_LIB_DIR:-}} ]]; then
        cargo fetch --locked
        ROCKSDB_LIB_DIR=$(deploy/build/rocksdb.sh debug)
        export ROCKSDB_STATIC=1
    fi
    export ROCKSDB_LIB_DIR
fi
echo "building $commit with the $profile profile, which takes several minutes" >&2
# Cargo warns of a manifest without lints, and of profile settings for packages that the commit does not have.
grep -rL --include=Cargo.toml "^\[lints" "$tree" | xargs -r sed -i '$a [lints]'
(cd "$tree" && cargo build --quiet --locked --workspace --bin mainstem "${options[@]}")
mkdir -p "$(dirname "$file")"
cp -- "$CARGO_TARGET_DIR/$profile/mainstem" "$file.new"
mv -- "$file.new" "$file"
