#!/usr/bin/env bash
# Writes requirements/*.txt from pyproject.toml, for Python 3.10 and later. It needs uv, and passes its arguments to
# `uv pip compile`. Existing pins are kept, unless you pass --upgrade or --upgrade-package NAME.
set -euo pipefail
cd "$(dirname "$0")"

arguments=("$@")
lock() {
  uv pip compile --quiet --universal --python-version 3.10 --no-annotate --custom-compile-command src/python/lock.sh \
    --output-file "requirements/$1.txt" "${@:2}" "${arguments[@]}"
}

client=(pyproject.toml --extra lz4 --extra opentelemetry --extra zstd)
lock all "${client[@]}" --group build --group test --group all
# These groups share an environment with `all`, so they must have the same versions.
lock build --group build --constraint requirements/all.txt
lock test "${client[@]}" --group test --constraint requirements/all.txt

lock examples ../../docs/examples/python/requirements.txt --constraint requirements/all.txt
lock generate --group generate
