#!/usr/bin/env bash
# Lints all Python code in the repository, and tests the client's wheel against a server. Arguments are passed to pytest.
# Without arguments, it also tests the commands and programs in the manual. With --lint, it runs no tests.
#
# MAINSTEM_PROGRAM is the server binary. The default is the output of `make build`, or else `mainstem` on the PATH.
set -euo pipefail
cd "$(dirname "$0")"

built=${CARGO_TARGET_DIR:-$HOME/.cache/mainstem/target}/release/mainstem
if [[ -z ${MAINSTEM_PROGRAM:-} && -x $built ]]; then
  export MAINSTEM_PROGRAM=$built
fi

./generate.sh --check

root=../..
./venv.sh ruff check --config pyproject.toml . "$root"/{bench,deploy,docs,tests}
./venv.sh ruff format --config pyproject.toml --check . "$root"/{bench,deploy,docs,tests}
./venv.sh mypy
# One run for each directory, because several of them have a module named `conftest`.
find "$root"/{deploy,tests} -name '*.py' -printf '%h\n' | sort -u | xargs -n 1 ./venv.sh mypy
[[ ${1:-} != --lint ]] || exit 0

./venv.sh pytest "$@"
if (($# == 0)); then
  ./venv.sh pytest "$root/tests/manual"
fi
