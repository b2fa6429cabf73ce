#!/usr/bin/env bash
# Checks that PREFIX holds a shared RocksDB library of the version in Cargo.lock. The Rust bindings are generated from that version's
# headers, so another version could link and then misbehave.
#
#   deploy/rocksdb-installed.sh PREFIX
set -euo pipefail

prefix=${1:?a prefix is needed}
cd "$(dirname "$0")/.."
needed=$(grep -A1 '^name = "librocksdb-sys"' Cargo.lock | sed -n 's/^version = ".*+\(.*\)"/\1/p')
header=$prefix/include/rocksdb/version.h
for file in "$header" "$prefix/lib/librocksdb.so"; do
    [[ -f "$file" ]] || { echo "$file is missing: ROCKSDB_PREFIX must name an installation of RocksDB $needed" >&2; exit 1; }
done
found=$(awk '$1 == "#define" && $2 ~ /^ROCKSDB_(MAJOR|MINOR|PATCH)$/ { print $3 }' "$header" | paste -sd.)
if [[ "$found" != "$needed" ]]; then
    echo "$prefix has RocksDB $found, but $needed is needed; unset ROCKSDB_PREFIX to compile it" >&2
    exit 1
fi
