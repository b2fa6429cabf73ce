#!/usr/bin/env bash
# Builds the container image from the tarball that `make dist` wrote to DIR.
#
#   deploy/build/image.sh DIR [FLAG OF docker build..]
set -euo pipefail

tarballs=("${1:?usage: deploy/build/image.sh DIR [FLAG..]}"/mainstem-[0-9]*.tar.gz)
[[ ${#tarballs[@]} == 1 && -f ${tarballs[0]} ]] || { echo "$1 must contain exactly one tarball of \`make dist\`" >&2 && exit 1; }

work=$(mktemp -d "${TMPDIR:-/tmp}/mainstem-dist.XXXXXX")
trap 'rm -rf -- "$work"' EXIT
tar -xpzf "${tarballs[0]}" -C "$work" --transform 's|.*/||' --wildcards \
    '*/bin/mainstem' '*/share/doc/mainstem/'{LICENSE,THIRD-PARTY-LICENSES}
docker build --file "$(dirname "$0")/../Dockerfile.prebuilt" "${@:2}" "$work"
