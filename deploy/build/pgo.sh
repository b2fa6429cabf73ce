#!/usr/bin/env bash
# Builds DIR/mainstem with profile-guided and link-time optimisation: compiles an instrumented binary, runs benchmarks against
# it, and compiles again with the recorded profile. Run it with `make build PGO=1`, which sets up the environment for Cargo.
#
#   deploy/build/pgo.sh DIR
set -euo pipefail

# The compiler optimises code that the training does not run for size, so every hot path needs a benchmark here.
single_requests=pub-one-p50,r3-pub-one-p50,r3-kv,sync-200,workers-100,r3-deliver,nats-request
bulk=r3-pub-128,r3-pub-1k,pub-128-1000subj,pub-keep1,pub-grants,ids-5m,r3-read-128,filter-1of1000,r3-consume-128
bulk+=,fan-out-2k,interest-2k,nats-pub,nats-pull,nats-core,restart-1g,rebuild-1g,mirror-128,backup,kafka
# Per-message loops run far more often than per-request code, and would otherwise be the only code that counts as hot.
single_request_weight=20

mkdir -p "${1:?a directory is needed}"
dir=$(realpath "$1")
cd "$(dirname "$0")/../.."
bench=${CARGO_TARGET_DIR:?run this script with make}/release/mainstem-bench
host=$(rustc --print host-tuple)
built=$dir/$host/release/mainstem
profile=$dir/mainstem.profdata

exec 9>"$dir/lock"
flock --nonblock 9 || { echo "waiting for another build in $dir" && flock 9; }
work=$(mktemp -d "$dir/training.XXXXXX")
trap 'rm -rf -- "$work"' EXIT

# Prints the first llvm-profdata that can read this compiler's profiles. The format changes between LLVM versions, so
# each candidate is tried on an empty program, before the long builds start.
find_profdata() {
    local llvm candidates candidate
    llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
    candidates=("$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata" "llvm-profdata-$llvm" llvm-profdata)
    [[ -z ${LLVM_PROFDATA:-} ]] || candidates=("$LLVM_PROFDATA")
    rustc -Cprofile-generate -o "$work/probe" - <<<'fn main() {}' || return
    LLVM_PROFILE_FILE=$work/probe.profraw "$work/probe" || return
    for candidate in "${candidates[@]}"; do
        # The compiler only warns about a profile that it cannot read.
        if "$candidate" merge -o "$work/probe.profdata" "$work/probe.profraw" &>/dev/null &&
            [[ -z $(rustc -Cprofile-use="$work/probe.profdata" -o "$work/probe" - <<<'fn main() {}' 2>&1) ]]; then
            echo "$candidate"
            return
        fi
    done
    echo "PGO=1 needs llvm-profdata from LLVM $llvm. Tried:" >&2
    for candidate in "${candidates[@]}"; do
        echo "    $candidate: $(command -v "$candidate" >/dev/null && echo incompatible || echo not found)" >&2
    done
    echo "Run \`rustup component add llvm-tools\`, or set LLVM_PROFDATA to the program's path." >&2
    return 1
}

# Builds the binary with one more compiler flag, followed by any options for Cargo. With --target, build scripts and macros
# do not get the flag.
compile() (
    # Cargo ignores configured flags if one of these variables is set.
    [[ ! -v RUSTFLAGS ]] || RUSTFLAGS+=" $1"
    [[ ! -v CARGO_ENCODED_RUSTFLAGS ]] || CARGO_ENCODED_RUSTFLAGS+=${CARGO_ENCODED_RUSTFLAGS:+$'\x1f'}$1
    # Both builds need the same settings, because those change the symbol names to which the profile refers. Installing and
    # packaging would discard the debug information.
    cargo build --release --locked --workspace --bin mainstem --target "$host" --target-dir "$dir" \
        --config "target.$host.rustflags=['$1']" --config "profile.release.lto='thin'" --config profile.release.debug=false "${@:2}"
)

# `train NAME BENCHMARKS SECONDS` records NAME.profdata.
train() {
    # Unoptimised code needs larger stacks.
    RUST_MIN_STACK=$((64 << 20)) LLVM_PROFILE_FILE=$work/$1/%m.profraw "$bench" --mainstem "$built" --only mainstem --clean-exit --quick \
        --figure "$2" --seconds "$3" --data "$work/data" --report "$work/report.json" >/dev/null
    "$profdata" merge -o "$work/$1.profdata" "$work/$1"/*.profraw
}

profdata=$(find_profdata)

echo "PGO 1/3: building the instrumented binary"
# The counters are inserted before linking, so this build can skip the slow optimisations of the link step.
compile -Cprofile-generate --config profile.release.package.mainstem.opt-level=0

inputs=$(cat "$built" deploy/build/pgo.sh | sha256sum)
if [[ -f $profile && -f $profile.inputs && $(<"$profile.inputs") == "$inputs" ]]; then
    echo "PGO 2/3: the profile is up to date"
else
    echo "PGO 2/3: recording a profile; the instrumented binary is slow, so ignore the measurements"
    cargo build --release --locked --workspace --bin mainstem-bench
    train single-requests "$single_requests" 5
    train bulk "$bulk" 1
    rm -f -- "$profile.inputs"
    "$profdata" merge -o "$profile" "$work/bulk.profdata" \
        --weighted-input="$single_request_weight,$work/single-requests.profdata"
    echo "$inputs" >"$profile.inputs"
fi

echo "PGO 3/3: building the optimised binary"
compile "-Cprofile-use=$profile"
# Both builds write to the same path, so the result gets a name that never refers to the instrumented binary.
ln -f -- "$built" "$dir/mainstem"
echo "built $dir/mainstem"
