#!/usr/bin/env bash
# Writes the golden archive of a release: write-release.sh BINARY ARCHIVE
#
# The archive holds the directory of a killed node (data/), its incremental backup (vault/), the keys of its users, and
# the messages that it served (STREAM.jsonl). tests/cluster/backup/golden.rs reads it. A committed archive must not change.
# The file `time` holds the Unix time at which the node was killed. BINARY must support cluster version 6.
set -euo pipefail

binary=$(realpath "$1")
archive=$(realpath "$2")
work=$(mktemp -d)
trap 'jobs -p | xargs -r kill -KILL; rm -rf "$work"' EXIT
cd "$work"
export XDG_CONFIG_HOME=$work MAINSTEM_SERVER

mainstem() { "$binary" "$@"; }

start() {
    "$binary" server --data-dir data --name golden --cluster-name golden --listen 127.0.0.1:0 --monitor-listen 127.0.0.1:0 \
        --ports-file ports.json --storage-payload-min 0 --storage-min-blob 256 --storage-flush-interval 1h &
    until [[ -e ports.json ]]; do
        kill -0 $!
        sleep 0.1
    done
    MAINSTEM_SERVER=$(sed -nE 's/.*"client": *"([^"]+)".*/\1/p' ports.json)
}

fill() {
    seq -f "$1-%040g" 50 | mainstem pub orders --subject 'orders.{n}' --msg-id "$1-{n}" -H "Round:$1"
    mainstem consume orders billing --ack --count 20
    seq -f "$1-%g" 3 | mainstem pub jobs
    mainstem consume jobs worker --ack --count 2
    mainstem kv put config color "$1"
    mainstem counter add hits hits.home 21
    mainstem pub logs "$1" --namespace team
    # Cluster version 4: the IDs of trimmed and erased messages, a counted purge, and a message that a unary call holds.
    for key in a a b c c; do
        id=$((${id:-0} + 1))
        mainstem pub "recent.$key" "$(seq -s- 100)" --msg-id "id-$id"
    done
    mainstem pub held.purged "$1"
    mainstem stream purge held --filter held.purged --yes
    mainstem pub held "$1"
    mainstem consume held worker --exec "kill -KILL \$PPID" || true
    # Cluster version 6: the bytes of each compression library, a partly deleted batch, and backup format 3.
    for codec in lz4 zstd; do
        seq -f "$1-%0100g" 50 | mainstem pub $codec --codec $codec
        mainstem stream rmm $codec $((id * 10 - 1)) --yes
    done
    mainstem pub keyed "$1" --key "$1"
    mainstem backup run nightly --to vault --all-namespaces --users
    mainstem backup restore recent --from vault --as "recent-$1"
}

start
mainstem stream create orders --shards 2
mainstem consumer create orders billing
mainstem stream create jobs --retention work-queue --first-sequence 100
mainstem consumer create jobs worker
mainstem stream create hits --counters
mainstem stream create timers --allow-schedules
mainstem pub timers later --at 2100-01-01T00:00:00Z
mainstem stream create logs --namespace team
mainstem stream create recent --max-per-subject 1 --duplicate-window 1h
mainstem stream create held
mainstem consumer create held worker --ack-wait 1m
mainstem stream create sourced --source recent
mainstem stream create lz4 --compression lz4
mainstem stream create zstd --compression zstd
mainstem stream create keyed --compact-after 1h --compact-by-key
mainstem quota set team --streams 1
mainstem kv create config --history 5
mainstem role create analysts --read orders
mainstem user create root --role admin --key-out root.key
fill first

# The shutdown flushes the first round. The second round exists only in the log.
kill $!
wait $!
start
mainstem user create maria --role analysts --key-out maria.key
export MAINSTEM_KEY_FILE=root.key
mainstem access close --yes
fill second
mainstem cluster set default-replicas=3
for stream in orders jobs hits timers KV_config lz4 zstd keyed; do
    mainstem sub "$stream" --jsonl | LC_ALL=C sort >"$stream.jsonl"
done
kill -KILL $!
wait $! || true
date +%s >time

tar --sort=name --owner=0 --group=0 --numeric-owner --mtime=2000-01-01 --exclude=LOCK --exclude='LOG*' \
    -czf "$archive" data vault time ./*.key ./*.jsonl
