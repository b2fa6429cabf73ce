#!/usr/bin/env bash
# Runs `go` with Debian's packages of the module's dependencies, which needs no module proxy. The repository's Go programs are
# the packages under `programs`.
#
#   src/go/go.sh test mainstem/...
#   src/go/go.sh build -o /tmp/worker programs/worker
set -euo pipefail
root=$(realpath "$(dirname "$0")/../..")

# Concurrent first builds would each compile gRPC.
exec 9<"$0"
flock 9
gopath=$(mktemp -d)
trap 'rm -rf "$gopath"' EXIT
mkdir -p "$gopath/src/programs"
cp -r "$root/src/go" "$gopath/src/mainstem"
cp -r "$root"/docs/examples/go/*/ "$root/tests/support/scenarios/go-worker" "$root/bench/go-publisher" "$gopath/src/programs"
# With -trimpath, the build cache does not depend on the temporary directory.
GO111MODULE=off GOPATH=$gopath:/usr/share/gocode GOFLAGS=-trimpath GOGC=400 go "$@" 9<&-
