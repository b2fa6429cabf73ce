#!/usr/bin/env bash
# Generates the package's protobuf modules from proto/. With --check, only verifies that they are up to date.
#
# An old protoc is used on purpose: a protobuf runtime can load code from older generators, but not from newer ones.
set -euo pipefail
cd "$(dirname "$0")"

python=${PYTHON:-python3}
tools=(grpcio-tools==1.62.3 "setuptools<80")
venv=${XDG_CACHE_HOME:-$HOME/.cache}/mainstem/python/generate
out=mainstem
if [[ ${1:-} == --check ]]; then
  out=$(mktemp -d)
  trap 'rm -rf "$out"' EXIT
fi

if ! "$venv/bin/python" -c 'import grpc_tools' 2>/dev/null; then
  "$python" -m venv "$venv"
  "$venv/bin/pip" install --quiet --disable-pip-version-check --only-binary :all: "${tools[@]}" || {
    echo "${tools[0]} is not available for $("$python" --version): set PYTHON to a Python from 3.8 to 3.12" >&2
    exit 1
  }
fi

generated=$(mktemp -d)
# Generate all public files and their stubs, because this package shadows any `mainstem.v1` that a program generates.
"$venv/bin/python" -m grpc_tools.protoc -I ../../proto --python_out="$generated" --pyi_out="$generated" \
  --grpc_python_out="$generated" ../../proto/mainstem/v1/*.proto
"$venv/bin/python" -m grpc_tools.protoc -I proto --python_out="$generated" --pyi_out="$generated" \
  mainstem/wire/status.proto
for package in v1 wire; do
  rm -rf "${out:?}/$package"
  mv "$generated/mainstem/$package" "$out/$package"
  echo '"""Generated from the protocol by generate.sh."""' >"$out/$package/__init__.py"
done
rm -rf "$generated"

if [[ $out != mainstem ]]; then
  for package in v1 wire; do
    if ! diff -r --exclude=__pycache__ "$out/$package" "mainstem/$package"; then
      echo "the generated code is not current: run src/python/generate.sh" >&2
      exit 1
    fi
  done
fi
