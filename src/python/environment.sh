# Manages the virtual environments of venv.sh, wheel.sh and generate.sh, which source this file.
# shellcheck shell=bash

here=$(realpath -- "$(dirname "${BASH_SOURCE[0]}")")
root=${here%/src/python}

# `select_environment NAME` sets `python` and `venv`. Each interpreter has its own environments. Links are resolved, so the
# result does not change when an environment is on the PATH.
select_environment() {
  local found identity
  found=$("${PYTHON:-python3}" -ISc 'import os, sys, zlib
path = os.path.realpath(sys.executable)
print("%d.%d-%08x" % (*sys.version_info[:2], zlib.crc32(os.fsencode(path + sys.version))), path)')
  read -r identity python <<<"$found"
  venv=${XDG_CACHE_HOME:-$HOME/.cache}/mainstem/python/$1-$identity
}

# `once STEP CHECKSUM COMMAND..` runs the command under the environment's lock, unless it last succeeded with that checksum.
once() {
  local stamp=$venv/$1.stamp checksum=$2
  shift 2
  ! grep -qsxF "$checksum" "$stamp" || return 0
  mkdir -p "${venv%/*}"
  {
    flock 9
    ! grep -qsxF "$checksum" "$stamp" || return 0
    rm -f "$stamp"
    "$@"
    echo "$checksum" >"$stamp"
  } 9>"$venv.lock" </dev/null >&2
}

# The lock files are complete, so pip resolves nothing. Source packages are built with the locked setuptools.
pip_flags=(--quiet --disable-pip-version-check --no-deps --no-build-isolation)
pip_install() { "$venv/bin/python" -Im pip install "${pip_flags[@]}" --no-compile "$@"; }

# Runs pip from its wheel, which is faster than ensurepip and also works where Debian has removed that module.
create() {
  local wheel
  wheel=$(PYTHON=$python "$root/deploy/build/deps.sh" --pip-wheel)
  echo "installing Python packages in $venv"
  "$python" -Im venv --clear --without-pip "$venv"
  "$venv/bin/python" -I "$wheel/pip" install "${pip_flags[@]}" --no-compile --ignore-installed -r "$here/requirements/build.txt"
}

# `prepare [GROUP..]` creates the environment and installs requirements/GROUP.txt. A change of any lock file recreates the
# environment, so that no package outlives its pin.
prepare() {
  local checksum group
  checksum=$(cat "$here"/requirements/*.txt | cksum)
  once build "$checksum" create
  for group in "$@"; do once "$group" "$checksum" pip_install -r "$here/requirements/$group.txt"; done
}

client_sources=(mainstem pyproject.toml setup.py README.md ../../LICENSE)

# `build_wheel DIR` prints the path of the wheel. The build uses a copy of the sources, so it leaves no files in the tree.
build_wheel() (
  set -e
  work=$(mktemp -d)
  trap 'rm -rf -- "$work"' EXIT
  mkdir -p "$work/src/python" "$1"
  cp "$root/Cargo.toml" "$work"
  (cd "$here" && cp -r "${client_sources[@]}" "$work/src/python")
  "$venv/bin/python" -Im pip wheel "${pip_flags[@]}" --wheel-dir "$work" "$work/src/python" >&2
  wheel=$(basename "$work"/*.whl)
  mv "$work/$wheel" "$1"
  echo "$1/$wheel"
)
