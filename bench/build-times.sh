#!/usr/bin/env bash
# Prints how long all test programs take to rebuild after a small change in `model`, in `raft` and in the gRPC frontend.
# Each source file is modified and then restored.
#
#   eval "$(make env)"; bench/build-times.sh
set -euo pipefail

cd "$(dirname "$0")/.."
files=(src/client/model/mod.rs src/server/raft/lib.rs src/server/frontend/grpc/mod.rs)
trap 'sed -i "/^pub fn build_time_probe/d" "${files[@]}"' EXIT

build() { cargo test --quiet --locked --workspace --no-run; }

build
for file in "${files[@]}"; do
    echo "pub fn build_time_probe() {}" >>"$file"
    start=$SECONDS
    build 2>/dev/null
    printf '%-36s %4s s\n' "$file" $((SECONDS - start))
done
