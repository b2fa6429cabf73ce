#!/usr/bin/env bash
# Generates the package mainstem/v1 from proto/, into the given directory or else into this module.
set -euo pipefail
cd "$(dirname "$0")"

out=${1:-.}
rm -rf "${out:?}/v1"
protoc -I ../../proto --go_out="$out" --go_opt=module=mainstem --go-grpc_out="$out" --go-grpc_opt=module=mainstem \
  ../../proto/mainstem/v1/*.proto
