#!/usr/bin/env bash
# Builds the wheel into DIR and prints its path.
#
#   src/python/wheel.sh DIR
set -euo pipefail
source "$(dirname "$0")/environment.sh"

out=${1:?usage: wheel.sh DIR}
select_environment tools
prepare
build_wheel "$out"
