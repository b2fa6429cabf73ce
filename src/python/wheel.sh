#!/usr/bin/env bash
# Builds the wheel into DIR and prints its path. The build uses a copy of the sources, so it leaves no files in the tree.
#
#   src/python/wheel.sh DIR
set -euo pipefail

out=${1:?usage: wheel.sh DIR}
here=$(dirname "$0")
venv=${XDG_CACHE_HOME:-$HOME/.cache}/mainstem/python/check
[[ -x $venv/bin/pip ]] || "${PYTHON:-python3}" -m venv "$venv"

work=$(mktemp -d)
trap 'rm -rf -- "$work"' EXIT
mkdir -p "$work/source" "$out"
cp -r "$here"/{mainstem,pyproject.toml,README.md} "$here/../../LICENSE" "$work/source"
"$venv/bin/pip" --quiet --disable-pip-version-check wheel --no-deps --wheel-dir "$work" "$work/source" >&2
wheel=$(basename "$work"/*.whl)
mv "$work/$wheel" "$out"
echo "$out/$wheel"
