#!/usr/bin/env bash
# Prints how long the binary takes to rebuild after a one-line change in the command line, a frontend and `raft`.
# Each source file is modified and then restored.
#
#   eval "$(make env)"; bench/build-times.sh
set -euo pipefail

cd "$(dirname "$0")/.."
files=(src/cli/table.rs src/server/nats/lib.rs src/server/raft/lib.rs)
trap 'sed -i "/^pub fn build_time_probe/d" "${files[@]}"' EXIT

build() { cargo build --quiet --locked --bin mainstem --examples; }

build
for file in "${files[@]}"; do
    echo "pub fn build_time_probe() {}" >>"$file"
    start=$SECONDS
    build 2>/dev/null
    printf '%-36s %4s s\n' "$file" $((SECONDS - start))
done
