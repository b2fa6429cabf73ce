#!/usr/bin/env bash
# Prints how long all test programs take to build after a small change in `model`, in `raft` and in the gRPC layer.
#
#   eval "$(make env)"; bench/build-times.sh COMMIT...
#
# Each commit is first built whole, in a directory of its own, with today's profiles and dependencies: 10 minutes on two
# cores. `.` stands for this checkout, which is changed and restored.
set -euo pipefail

cd "$(dirname "$0")/.."
root=$PWD
scratch=$(mktemp -d "${TMPDIR:-/tmp}/mainstem-build-times.XXXXXX")
changed=
restore() { [[ -z $changed ]] || sed -i '/^pub fn build_time_probe/d' $changed; }
trap 'restore; rm -rf -- "$scratch"' EXIT

# The lines of a manifest's [dependencies] that name other people's crates.
dependencies() { sed -n '/^\[dependencies\]/,/^$/p' "$1" | grep -vE '^(\[|#|$)|path ='; }

# Adds a member that has today's dependencies, so that they get today's features and are not compiled again.
unpack() {
    git -C "$root" archive "$1" | tar -x
    sed -i '/^\[profile\./,$d; s/^members = \[/&"today", /' Cargo.toml
    # Under the same version cargo would take today's artifacts for this commit's.
    sed -i "s/^version = \"\(.*\)\"/version = \"\1+$1\"/" Cargo.toml ./*/Cargo.toml ./*/*/Cargo.toml
    sed -n '/^\[profile\./,$p' "$root/Cargo.toml" >>Cargo.toml
    cp "$root/Cargo.lock" .
    mkdir -p today/src
    touch today/src/lib.rs
    printf '[package]\nname = "today"\nedition = "2024"\n[lib]\ntest = false\ndoctest = false\n[dependencies]\n' >today/Cargo.toml
    { dependencies "$root/Cargo.toml" && dependencies "$root/bench/Cargo.toml"; } | awk '!seen[$1]++' >>today/Cargo.toml
}

build() { cargo test --quiet --workspace --no-run; }

printf '%-10s %8s %8s %8s %8s\n' commit lines model raft gRPC
for commit in "${@:-.}"; do
    if [[ $commit == . ]]; then
        cd "$root"
    else
        mkdir "$scratch/$commit" && cd "$scratch/$commit" && unpack "$commit"
    fi
    build
    printf '%-10s %8s' "$commit" "$(find src -name '*.rs' -exec cat {} + | wc -l)"
    for layer in model raft api; do
        file=$(find "$PWD/src" -path "*/$layer/mod.rs")
        changed+=" $file"
        echo "pub fn build_time_probe() {}" >>"$file"
        began=$SECONDS
        build 2>/dev/null
        printf ' %6s s' $((SECONDS - began))
    done
    echo
    restore
    changed=
done
