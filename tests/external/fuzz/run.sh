#!/usr/bin/env bash
# Fuzzes the NATS parser and Kafka's record codec with libFuzzer, each for half of the time. Use it through `make fuzz`.
#
#   tests/external/fuzz/run.sh DIR MINUTES
#
# DIR keeps the build, the corpus for the next run, and failing inputs in DIR/failures. To replay a failure, pass its file to
# the program that this script prints.
set -euo pipefail

dir=$(realpath -m "${1:?a directory is needed}") minutes=${2:?a duration is needed}
[[ $minutes =~ ^[1-9][0-9]*$ ]] || { echo "MINUTES must be a positive whole number, not '$minutes'" >&2 && exit 2; }
cd "$(dirname "$0")"

# The coverage flags of cargo-fuzz. The parser has no unsafe code, so it needs no sanitizer, and stable Rust is enough.
export RUSTFLAGS='-Cdebug-assertions -Ccodegen-units=1 -Cpasses=sancov-module'
for option in level=4 inline-8bit-counters pc-table trace-compares; do
    RUSTFLAGS+=" -Cllvm-args=-sanitizer-coverage-$option"
done
# With --target, the flags do not apply to build scripts and macros.
host=$(rustc --print=host-tuple)
cargo build --release --target "$host" --target-dir "$dir"

for target in kafka-records nats-protocol; do
    program=$dir/$host/release/$target
    echo "running $program"
    mkdir -p "$dir"/{corpus/$target,failures}
    # The longest inputs must exceed the NATS parser's limit for a control line.
    "$program" -max_total_time=$((minutes * 30)) -max_len=8192 -timeout=10 -verbosity=0 -print_final_stats=1 \
        -dict="${target%-*}.dict" -artifact_prefix="$dir/failures/" "$dir/corpus/$target"
done
