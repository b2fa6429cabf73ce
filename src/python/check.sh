#!/usr/bin/env bash
# Builds and installs the wheel, runs the linters, and tests it against a server. Arguments are passed to pytest.
# Without arguments, it also tests the commands and programs in the manual.
#
# MAINSTEM_PROGRAM is the server binary. The default is the output of `make build`, or else `mainstem` on the PATH.
set -euo pipefail
cd "$(dirname "$0")"

built=${CARGO_TARGET_DIR:-$HOME/.cache/mainstem/target}/release/mainstem
if [[ -z ${MAINSTEM_PROGRAM:-} && -x $built ]]; then
  export MAINSTEM_PROGRAM=$built
fi

./generate.sh --check

cache=${XDG_CACHE_HOME:-$HOME/.cache}/mainstem/python
bin=$cache/check/bin
pip() { "$bin/pip" --quiet --disable-pip-version-check "$@"; }
[[ -x $bin/pip ]] || "${PYTHON:-python3}" -m venv "$cache/check"

rm -rf build "$cache/wheel"
pip wheel --no-deps --wheel-dir "$cache/wheel" .
rm -rf build ./*.egg-info
wheel=$(echo "$cache"/wheel/*.whl)
pip install "$wheel[dev]"
pip install --force-reinstall --no-deps "$wheel"

manual=../../tests/manual
"$bin/ruff" check . "$manual"
"$bin/ruff" format --check . "$manual"
"$bin/mypy"
"$bin/pytest" "$@"
if (($# == 0)); then
  "$bin/pytest" "$manual"
fi
