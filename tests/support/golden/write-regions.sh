#!/usr/bin/env bash
# Writes the golden archive of a linked region: write-regions.sh BINARY ARCHIVE
#
# The archive holds the directory of the killed region us (data/), and a key of its linked region eu. us has the names
# and a user of eu, and has taken over one stream. tests/cluster/backup/golden.rs reads it. A committed archive must not
# change.
set -euo pipefail

binary=$(realpath "$1")
archive=$(realpath "$2")
work=$(mktemp -d)
trap 'jobs -p | xargs -r kill -KILL; rm -rf "$work"' EXIT
cd "$work"
export XDG_CONFIG_HOME=$work

address() { sed -nE "s/.*\"$2\": *\"([^\"]+)\".*/\1/p" "$1.json"; }
in_region() { "$binary" --server "$(address "$1" client)" "${@:2}"; }
retry() {
    until "$@"; do
        ((SECONDS < 120))
        sleep 0.5
    done
}

for region in eu us; do
    "$binary" server --data-dir $region --name $region --cluster-name $region --listen 127.0.0.1:0 \
        --monitor-listen 127.0.0.1:0 --gateway-listen 127.0.0.1:0 --ports-file $region.json &
    retry test -e $region.json
done
link=(--allow 'read,publish,mirror,take-over' --share 'names,users')
in_region eu gateway add us --url "$(address us gateway)" "${link[@]}"
in_region us gateway add eu --url "$(address eu gateway)" "${link[@]}"
in_region eu stream create unprotected
in_region eu stream create orders
in_region eu pub orders first
in_region eu user create shop --publish orders --read orders --key-out shop.key
retry in_region us region protect --from eu orders
retry in_region us user whoami --key-file shop.key
retry in_region us region failover --from eu --yes
kill -KILL $!
wait $! || true

mv us data
tar --sort=name --owner=0 --group=0 --numeric-owner --mtime=2000-01-01 --exclude=LOCK --exclude='LOG*' \
    -czf "$archive" data shop.key
