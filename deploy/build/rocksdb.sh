#!/usr/bin/env bash
# Compiles the RocksDB version in Cargo.lock in Cargo's target directory, unless it is there already, and prints the
# directory of librocksdb.a. This is a unity build: headers are parsed a few times instead of 340 times, which is about five
# times as fast as the librocksdb-sys crate's own build. src/server/storage/build.rs runs it.
#
#   deploy/build/rocksdb.sh debug|release
set -euo pipefail

profile=${1:?a profile is needed}
cd "$(dirname "$0")/../.."
target=$("${CARGO:-cargo}" metadata --no-deps --format-version 1 | grep -oP '"target_directory":"\K[^"]+')
inputs=$({ grep -A1 -E '^name = "(librocksdb|zstd|lz4)-sys"' Cargo.lock && cat deploy/build/rocksdb.sh; } | cksum | cut -d' ' -f1)
dir=$target/librocksdb-$profile-$inputs
echo "$dir"
[[ -f "$dir/librocksdb.a" ]] && exit 0

# Prints the directory of a crate's sources in Cargo's registry.
sources() {
    local version found
    version=$(awk -v name="\"$1\"" '$1 == "name" { is = $3 == name } $1 == "version" && is { gsub("\"", "", $3); print $3 }' Cargo.lock)
    for found in "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/"$1-$version"; do
        [[ -d "$found" ]] && { echo "$found"; return; }
    done
    echo "the sources of $1 $version are not where cargo keeps them" >&2
    exit 1
}
crate=$(sources librocksdb-sys)
zstd=$(sources zstd-sys)
lz4=$(sources lz4-sys)

mkdir -p "$(dirname "$dir")"
exec 9>"$dir.lock"
flock 9
[[ -f "$dir/librocksdb.a" ]] && exit 0
work=$(mktemp -d "$dir.XXXXXX")
trap 'rm -rf -- "$work"' EXIT

# As in the crate's build.rs for Linux with the features lz4 and zstd, and .cargo/config.toml.
flags=(-std=c++20 -fPIC -ffunction-sections -fdata-sections -w -include cstdint
    -I"$crate" -I"$crate/rocksdb" -I"$crate/rocksdb/include" -I"$zstd/zstd/lib" -I"$lz4/liblz4/lib"
    -DNDEBUG=1 -DLZ4=1 -DZSTD=1 -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -DOS_LINUX -DROCKSDB_PLATFORM_POSIX
    -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT
    -DROCKSDB_RANGESYNC_PRESENT)
case $(uname -m) in
x86_64) flags+=(-march=x86-64-v2 -mpclmul) ;;
aarch64) flags+=(-march=armv8-a+crc+crypto) ;;
esac
{ sed 's/[[:space:]]//g; /build_version.cc/d; /./s|^|rocksdb/|' "$crate/rocksdb_lib_sources.txt"; echo build_version.cc; } |
    sed '/./!d; s|.*|#include "&"|' >"$work/all"

# Mainstem runs this code only when it opens a database, or never. It is needed for linking, but not worth optimising.
cold='rocksdb/(utilities|tools|test_util|trace_replay|table/(adaptive|cuckoo|plain))/'
cold+='|rocksdb/options/(configurable|customizable|options_helper|options_parser)'
cold+='|rocksdb/env/(env_chroot|env_encryption|file_system_tracer|fs_on_demand|fs_remap|mock_env)'
cold+='|rocksdb/db/(experimental|forward_iterator|repair|compaction/compaction_service_job)'
cold+='|rocksdb/db/db_impl/(compacted_db_impl|db_impl_(follower|readonly|secondary))'
optimised=-O2 units=6
if [[ $profile != release ]]; then
    optimised=-Og units=4
    # At this level, GCC cannot inline the functions that xxHash marks as always inline.
    flags+=(-DXXH_NO_INLINE_HINTS=1)
fi
grep -Ev "$cold" "$work/all" >"$work/hot"
grep -E "$cold" "$work/all" >"$work/cold"
split --number=l/$units --numeric-suffixes --additional-suffix=.cc "$work/hot" "$work/hot"
split --number=l/2 --numeric-suffixes --additional-suffix=.cc "$work/cold" "$work/cold"

{
    for unit in "$work"/hot*.cc; do printf '%s\0' $optimised "$unit" -o "$unit.o"; done
    for unit in "$work"/cold*.cc; do printf '%s\0' -O0 "$unit" -o "$unit.o"; done
} | xargs -0 -n 4 -P "$(nproc)" "${ROCKSDB_CXX:-g++}" "${flags[@]}" -c
# The linker keeps the first copy of each inline function, so the optimised objects come first.
ld -r -o "$work/rocksdb.o" "$work"/hot*.o "$work"/cold*.o
ar crs "$work/librocksdb.a" "$work/rocksdb.o"
rm -f "$work"/hot* "$work"/cold* "$work/all" "$work/rocksdb.o"
chmod 755 "$work"
rm -rf -- "$dir"
mv -- "$work" "$dir"
trap - EXIT
