#!/usr/bin/env bash
# Runs a tool from the virtual environment of all Python tests, which contains the client's wheel and the test tools.
# The environment is updated first if the client or the requirements have changed.
#
#   src/python/venv.sh pytest tests/manual
set -euo pipefail

tool=${1:?usage: venv.sh TOOL [ARGUMENT..]}
shift
here=$(dirname "$0")
cache=${XDG_CACHE_HOME:-$HOME/.cache}/mainstem/python
bin=$cache/check/bin
stamp=$cache/check/installed

update() {
  local inputs wheel
  inputs=$(cd "$here" && find mainstem pyproject.toml requirements-test.txt -type f ! -name '*.pyc' -exec cksum {} + | sort | cksum)
  [[ ! -f $stamp || $(<"$stamp") != "$inputs" ]] || return 0
  wheel=$("$here/wheel.sh" "$cache/wheel")
  "$bin/pip" --quiet --disable-pip-version-check install "${wheel}[dev]" --requirement "$here/requirements-test.txt"
  "$bin/pip" --quiet --disable-pip-version-check install --force-reinstall --no-deps "$wheel"
  echo "$inputs" >"$stamp"
}

mkdir -p "$cache"
{
  flock 9
  update
} 9>"$cache/lock" >&2
exec "$bin/$tool" "$@"
