#!/usr/bin/env bash
# Checks that the generated code is current, lints all Python code, and checks the types of the code that is not a test.
set -euo pipefail
cd "$(dirname "$0")"

if [[ $# != 0 && $* != --lint ]]; then
  echo 'check.sh only lints; to run tests, use `src/python/venv.sh pytest`' >&2
  exit 2
fi

status=0
./generate.sh --check || status=1
./venv.sh --all ruff check --config pyproject.toml . ../../{bench,deploy,docs,tests} || status=1
./venv.sh --all ruff format --config pyproject.toml --check . ../../{bench,deploy,docs,tests} || status=1
./venv.sh --all mypy || status=1
./venv.sh --all mypy ../../docs/examples/pipeline/*.py || status=1
exit $status
