#!/usr/bin/env bash
# Generates the package's protobuf modules from proto/. With --check, only verifies that they are up to date.
#
# An old protoc is used on purpose: a protobuf runtime can load code from older generators, but not from newer ones.
set -euo pipefail
cd "$(dirname "$0")"

source ./environment.sh

out=mainstem
if [[ ${1:-} == --check ]]; then
  out=$(mktemp -d)
  trap 'rm -rf "$out"' EXIT
fi

# That protoc has no wheel for Python 3.13 or later, so another installed interpreter may be needed.
find_python() {
  local candidate
  for candidate in "${PYTHON:-python3}" python3.{12,11,10} /usr/bin/python3; do
    if "$candidate" -ISc 'import sys; sys.exit(not (3, 10) <= sys.version_info < (3, 13))' 2>/dev/null; then
      PYTHON=$candidate
      return 0
    fi
  done
  return 1
}

if ! find_python; then
  echo 'the code generator needs Python 3.10, 3.11 or 3.12: install one, or set PYTHON' >&2
  [[ ${1:-} == --check && -z ${MAINSTEM_REQUIRE_TOOLS:-} ]] || exit 1
  echo 'skipped the check of the generated code' >&2
  exit 0
fi
select_environment generate
prepare generate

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
