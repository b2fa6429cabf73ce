#!/usr/bin/env bash
# Runs a tool from a virtual environment with locked packages, after updating the environment if necessary. Concurrent calls
# are safe. PYTHON selects the interpreter.
#
#   venv.sh TOOL [ARGUMENT..]              with the client's wheel, its codecs, pytest and nats-py
#   venv.sh --all TOOL [ARGUMENT..]        adds the linters and the tools of the other test suites
#   venv.sh --bin                          prints the bin directory of that environment, and installs nothing
#   venv.sh --examples TOOL [ARGUMENT..]   in a separate environment for docs/examples/python, without the client
set -euo pipefail
source "$(dirname "$0")/environment.sh"

name=tools groups=(test)
case ${1:-} in
--all) groups+=(all) && shift ;;
--examples) name=examples groups=(examples) && shift ;;
esac
select_environment "$name"
case ${1:-} in
--bin) exec echo "$venv/bin" ;;
'' | -*)
  echo 'usage: venv.sh [--all | --examples] TOOL [ARGUMENT..], or venv.sh --bin' >&2
  exit 2
  ;;
esac

client_checksum() (
  cd "$here"
  {
    grep '^version = ' "$root/Cargo.toml"
    find "${client_sources[@]}" -name __pycache__ -prune -o -type f -exec cksum {} +
  } | LC_ALL=C sort | cksum
)

install_client() {
  local wheel
  wheel=$(build_wheel "$venv/wheel")
  pip_install --force-reinstall "$wheel"
}

prepare "${groups[@]}"
[[ $name != tools ]] || once client "$(client_checksum)" install_client
# The tests use no plugins, and pytest must not load those that a concurrent call is still installing.
export PYTEST_DISABLE_PLUGIN_AUTOLOAD=1
# Packages are installed without bytecode, so every process would otherwise compile its imports again.
unset PYTHONDONTWRITEBYTECODE
exec "$venv/bin/$1" "${@:2}"
