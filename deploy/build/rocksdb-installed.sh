#!/usr/bin/env bash
# Prints the directory of a shared RocksDB library of the version in Cargo.lock. The Rust bindings are generated from that
# version's headers, so another version could link and then misbehave.
#
#   deploy/build/rocksdb-installed.sh PREFIX        fails unless PREFIX has the library
#   deploy/build/rocksdb-installed.sh --detect DIR  searches the system, and then tries to install conda-forge's build in DIR;
#                                             prints nothing if RocksDB must be compiled
set -euo pipefail

needed=$(grep -A1 '^name = "librocksdb-sys"' "$(dirname "$0")/../../Cargo.lock" | sed -n 's/^version = ".*+\(.*\)"/\1/p')

library_in() {
    local header=$1/include/rocksdb/version.h lib
    [[ -f $header ]] || return 1
    [[ $(awk '$1 == "#define" && $2 ~ /^ROCKSDB_(MAJOR|MINOR|PATCH)$/ { print $3 }' "$header" | paste -sd.) == "$needed" ]] || return 1
    for lib in "$1"/{lib,lib64,"lib/$(uname -m)-linux-gnu"}; do
        # Mainstem needs both compression libraries.
        if grep -qs LZ4_compress "$lib/librocksdb.so" && grep -q ZSTD_compress "$lib/librocksdb.so"; then
            echo "$lib"
            return
        fi
    done
    return 1
}

if [[ ${1:?a prefix or --detect is needed} != --detect ]]; then
    library_in "$1" && exit
    echo "$1 does not have the headers and the shared library of RocksDB $needed with LZ4 and Zstandard;" \
        "unset ROCKSDB_PREFIX to compile RocksDB" >&2
    exit 1
fi

own=${2:?a directory is needed}/rocksdb-$needed
detect() {
    local prefix tool
    for prefix in /usr/local /usr ${CONDA_PREFIX:+"$CONDA_PREFIX"}; do
        library_in "$prefix" >/dev/null && echo "$prefix" && return
    done
    if tool=$(type -P micromamba "${MAMBA_EXE:-mamba}" "${CONDA_EXE:-conda}" | head -1) || [[ -n $tool ]]; then
        echo "installing RocksDB $needed from conda-forge in $own" >&2
        rm -rf -- "$own"
        # The other variant of the package contains a second copy of jemalloc.
        timeout --foreground 300 "$tool" create --yes --quiet --prefix "$own" --override-channels --channel conda-forge \
            "rocksdb=$needed=*_default" &>"$own.log" && library_in "$own" >/dev/null && echo "$own" && return
        echo "the installation failed; see $own.log" >&2
    fi
    echo "RocksDB $needed is not installed, so the first build compiles it, which takes a few minutes" >&2
}

# The result is kept while it is valid, because another library would recompile the server.
mkdir -p "$2"
exec 9>"$own.lock"
flock 9
if [[ ! -f $own.prefix ]] || { [[ -s $own.prefix ]] && ! library_in "$(<"$own.prefix")" >/dev/null; }; then
    detect >"$own.new"
    mv -- "$own.new" "$own.prefix"
fi
[[ ! -s $own.prefix ]] || library_in "$(<"$own.prefix")"
