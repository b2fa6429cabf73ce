#!/usr/bin/env bash
# Imports a minimal Debian root into Docker, unless the image exists, and prints the image's name. It needs root or sudo.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin"

suite=bookworm
image=mainstem-test-debian:$suite
as_root() { if [[ $EUID == 0 ]]; then "$@"; else sudo -n "$@"; fi; }

existing=$(docker images --quiet "$image")
if [[ -z $existing ]]; then
    work=$(mktemp -d "${TMPDIR:-/var/tmp}/mainstem-debian.XXXXXX")
    trap 'as_root rm -rf --one-file-system -- "$work"' EXIT
    as_root debootstrap --variant=minbase --force-check-gpg "$suite" "$work/root" >&2
    as_root tar -cf "$work/root.tar" -C "$work/root" --exclude='./var/cache/apt/*' --exclude='./var/lib/apt/lists/*' .
    as_root cat "$work/root.tar" | docker import - "$image" >&2
fi
echo "$image"
