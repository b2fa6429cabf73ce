#!/usr/bin/env bash
# Builds the `mainstem` binary of an earlier commit into FILE, reusing compiled dependencies where possible.
#
#   deploy/build/released.sh COMMIT FILE
set -euo pipefail

commit=${1:?a commit is needed} file=${2:?a file is needed}
cd "$(dirname "$0")/../.."
root=$PWD
tree=$(mktemp -d "${TMPDIR:-/tmp}/mainstem-released.XXXXXX")
trap 'rm -rf -- "$tree"' EXIT
git archive "$commit" | tar -x -C "$tree"
# Use the current profiles, because different ones would recompile every dependency.
sed -n '/^\[profile\./,$p' "$root/Cargo.toml" >"$tree/profiles"
sed -i '/^# One profile for everything/,$d; /^\[profile\./,$d' "$tree/Cargo.toml"
cat "$tree/profiles" >>"$tree/Cargo.toml"
# Change the version of every workspace crate, so that Cargo does not share generated protocol code between commits.
find "$tree" -name Cargo.toml -exec sed -i "0,/^version = \"\(.*\)\"/s//version = \"\1+$commit\"/" {} +
sed -i "/^name = \"mainstem[a-z-]*\"$/{n;s/\"$/+$commit\"/}" "$tree/Cargo.lock"
# Earlier releases expect the caller to provide RocksDB.
if [[ -z ${ROCKSDB_LIB_DIR:=${ROCKSDB_DEV_LIB_DIR:-}} ]]; then
    cargo fetch --locked
    ROCKSDB_LIB_DIR=$(deploy/build/rocksdb.sh "$CARGO_TARGET_DIR/debug/build" debug)
    export ROCKSDB_STATIC=1
fi
export ROCKSDB_LIB_DIR MAINSTEM_COMMIT=$commit
(cd "$tree" && cargo build --locked --workspace --bin mainstem --examples)
mkdir -p "$(dirname "$file")"
cp -- "$CARGO_TARGET_DIR/debug/mainstem" "$file.new"
mv -- "$file.new" "$file"
