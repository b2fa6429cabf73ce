#!/usr/bin/env bash
# Packages the client-only binary and its licences as a tarball in DIR, and prints its path. It also runs on macOS, which
# has Bash 3.2 and the BSD tools.
#
#   deploy/build/client.sh BINARY DIR
set -euo pipefail
umask 022

usage='usage: deploy/build/client.sh BINARY DIR'
binary=${1:?$usage} out=${2:?$usage}
root=$(dirname "$0")/../..

pattern='^mainstem ([0-9.]+) \(.*client only\)$'
[[ $("$binary" --version) =~ $pattern ]] || { echo "$binary is not the client-only binary" >&2 && exit 1; }
case $(uname -s) in
Darwin) system=macos ;;
*) system=$(uname -s | tr '[:upper:]' '[:lower:]') ;;
esac
name=mainstem-cli-${BASH_REMATCH[1]}-$system-$(uname -m)

work=$(mktemp -d "${TMPDIR:-/tmp}/mainstem-dist.XXXXXX")
trap 'rm -rf -- "$work"' EXIT
mkdir -p "$work/$name" "$out"
install -m 755 "$binary" "$work/$name/mainstem"
install -m 644 "$root/LICENSE" "$work/$name"
"${PYTHON:-python3}" "$root/deploy/build/licenses.py" mainstem-cli >"$work/$name/THIRD-PARTY-LICENSES"
# COPYFILE_DISABLE keeps the extended attributes of macOS out of the archive.
COPYFILE_DISABLE=1 tar -czf "$out/$name.tar.gz" -C "$work" "$name"
echo "$out/$name.tar.gz"
