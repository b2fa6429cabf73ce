#!/usr/bin/env bash
# Demonstrates region failover on this machine, with two three-node clusters that are linked over TLS. A stream of eu is
# read in us, mirrored, promoted when eu is killed, and failed back. Two workers process a work queue throughout,
# without a restart. Finally, every acknowledged message and every job is accounted for.
#
#   demo-regions.sh [path of the mainstem binary]        KEEP=1 keeps the temporary directory
set -euo pipefail

# shellcheck source-path=SCRIPTDIR
source "$(dirname "$0")/demo-lib.sh"
mainstem=${1:-$(default_binary)}

seen=()
declare -A pid client peer gateway
dir=$(mktemp -d "${TMPDIR:-/tmp}/mainstem-demo.XXXXXX")
isolate
end() {
    local name
    for name in "${!pid[@]}"; do kill "${pid[$name]}" 2>/dev/null || true; done
    for name in "${!pid[@]}"; do wait "${pid[$name]}" 2>/dev/null || true; done
    if [[ -n "${KEEP:-}" ]]; then echo "kept: $dir"; else rm -rf -- "$dir"; fi
}
trap end EXIT
trap 'exit 130' INT TERM

choose_ports() {
    local first port name
    while :; do
        first=$((15000 + RANDOM % 15000))
        for ((port = first; port < first + 18; port++)); do free "$port" || continue 2; done
        break
    done
    for name in eu1 eu2 eu3 us1 us2 us3; do
        client[$name]=127.0.0.1:$first peer[$name]=127.0.0.1:$((first + 1)) gateway[$name]=127.0.0.1:$((first + 2))
        first=$((first + 3))
    done
}

# `region NAME`: starts or restarts the region's three nodes, and waits until the cluster is healthy.
region() {
    local region=$1 name
    for name in "${region}1" "${region}2" "${region}3"; do
        "$mainstem" server --name "$name" --cluster-name "$region" --data-dir "$dir/$name" --monitor-listen 127.0.0.1:0 \
            --listen "${client[$name]}" --peer-listen "${peer[$name]}" --gateway-listen "${gateway[$name]}" \
            --gateway-cert "$dir/certs/$region.pem" --gateway-key "$dir/certs/$region-key.pem" --gateway-ca "$dir/certs/ca.pem" \
            --join "${peer[${region}1]},${peer[${region}2]},${peer[${region}3]}" --drain-timeout 3s \
            $([[ "$name" == *1 ]] && echo --bootstrap) >>"$dir/$name.log" 2>&1 &
        pid[$name]=$!
    done
    in_region "$region" cluster health --ignore-mirrors --exit-when-healthy --nodes 3 --interval 100ms --within 60s >"$dir/health.txt" 2>&1 ||
        { cat "$dir/health.txt" >&2; fail "region $region is not healthy"; }
}
at() { echo "${client[${1}1]},${client[${1}2]},${client[${1}3]}"; }
in_region() {
    local region=$1
    shift
    MAINSTEM_SERVER=$(at "$region") "$mainstem" "$@"
}
# Like `in_region`, but also prints the region and the command.
show() {
    local region=$1
    shift
    printf '  %s%s$ mainstem %s%s\n' "$dim" "$region" "${*//"$dir/"/}" "$off"
    MAINSTEM_SERVER=$(at "$region") "$mainstem" "$@" 2>&1 | sed 's/^/    /'
}
# `count REGION STREAM`: prints the stream's message count.
count() { in_region "$1" stream info "$2" --format json 2>/dev/null | grep -oE '"messages": *[0-9]+' | head -1 | grep -oE '[0-9]+'; }
# `wait_for DESCRIPTION COMMAND…`: retries the command for up to a minute.
wait_for() {
    local what=$1 tries
    shift
    for ((tries = 0; tries < 600; tries++)); do
        "$@" && return
        sleep 0.1
    done
    fail "timed out waiting for $what"
}
has() { [[ "$(count "$1" "$2")" == "$3" ]]; }
role() { in_region "$1" mirror ls 2>/dev/null | grep -q "$2"; }
publish() { seq -f "$3 %.0f" 1 "$4" | in_region "$1" pub "$2" --file - --quiet; }
# `add_jobs REGION COUNT`: publishes numbered jobs, and waits until the workers have processed them.
jobs_added=0
add_jobs() {
    seq -f 'job-%.0f' $((jobs_added + 1)) $((jobs_added + $2)) | in_region "$1" pub jobs --file - --quiet
    jobs_added=$((jobs_added + $2))
    wait_for 'the workers' eval '(($(job_runs | sort -u | wc -l) == jobs_added))'
    wait_for 'the acks' has "$1" jobs 0
}
job_runs() { grep -ohE 'job-[0-9]+' "$dir"/worker?.txt || true; }

chapter '1  Two regions'
choose_ports
run certs --clusters eu,us --out "$dir/certs" >"$dir/certs.txt"
region eu
region us
show eu gateway add us --url "${gateway[us1]}" --allow read,publish,mirror,take-over
show us gateway add eu --url "${gateway[eu1]}" --allow read,publish,mirror,take-over
wait_for 'the links' eval 'in_region eu gateway ls | grep -q " up " && in_region us gateway ls | grep -q " up "'
good 'two clusters of three nodes, authenticated by their certificates'

chapter '2  Read a stream of eu from us'
show eu stream create orders --replicas 3
publish eu orders 'from eu' 10000
wait_for 'the stream' eval 'in_region us sub orders --from last-1 --count 1 >"$dir/read.txt" 2>&1'
show us sub orders --from last-1 --count 1
good 'read through the nodes of us'

chapter '3  Mirror the stream in us, and interrupt the link'
show us mirror create orders --from eu
wait_for 'the mirror' has us orders 10000
show us gateway pause eu
publish eu orders 'while the link was cut' 5000
show us gateway resume eu
began=$(now_us)
wait_for 'the mirror' has us orders 15000
good "the mirror caught up on 5,000 messages $((($(now_us) - began) / 1000)) ms after the link resumed"

chapter '4  Start two workers that know both regions'
show eu stream create jobs --replicas 3 --retention work-queue
show eu consumer create jobs workers
show us mirror create jobs --from eu
printf '  %s$ mainstem -s "$EU,$US" consume jobs workers --follow --ack &%s\n' "$dim" "$off"
for name in worker1 worker2; do
    "$mainstem" -s "$(at eu),$(at us)" consume jobs workers --follow --ack >"$dir/$name.txt" 2>"$dir/$name.log" &
    pid[$name]=$!
done
add_jobs eu 1000
wait_for 'the mirrored consumer' eval 'in_region us consumer info jobs workers --format json 2>/dev/null | grep -qE "\"acknowledged\": *1000"'
good 'the workers processed 1,000 jobs in eu, and us has their position'

chapter '5  Region eu is lost'
in_region us gateway pause eu >/dev/null
publish eu orders 'only eu has this' 19
for name in eu1 eu2 eu3; do
    kill -9 "${pid[$name]}"
    wait "${pid[$name]}" 2>/dev/null || true
    unset "pid[$name]"
done
in_region us gateway resume eu >/dev/null 2>&1 || true
say 'killed all nodes of eu; 19 messages were not mirrored yet'
show us mirror promote orders --force --yes
publish us orders 'from us' 1000
good 'us now accepts publishes'
show us mirror promote jobs --force --yes
add_jobs us 1000
good 'the same workers processed 1,000 jobs in us'

chapter '6  Restart eu and fail back'
region eu
wait_for 'eu to detect the promotion' role eu 'orders .*taken over'
wait_for 'eu to detect the promotion' role eu 'jobs .*taken over'
show eu mirror ls
show eu mirror failback orders --yes
publish eu orders 'eu again' 10
wait_for 'the mirror' has us orders 16010
kept=$(in_region eu sub orders-aside-1 --from beginning 2>/dev/null | grep -c 'only eu has this' || true)
[[ "$(count eu orders)" == 16010 ]] || fail "eu has $(count eu orders) messages"
[[ "$kept" == 19 ]] || fail "$kept of 19 messages were kept"
good 'every message that was mirrored is in the stream: 15,000 from before, 1,000 from us, 10 from eu again; lost: 0'
good 'the 19 messages that only eu had are kept in orders-aside-1'
show eu mirror failback jobs --yes
add_jobs eu 1000
for name in worker1 worker2; do kill -0 "${pid[$name]}" 2>/dev/null || fail "$name has exited"; done
repeated=$(($(job_runs | wc -l) - jobs_added))
good "the workers followed the failback without a restart: 3,000 jobs done, $repeated of them twice"

chapter 'Summary'
for line in "${seen[@]}"; do printf '  %s✔%s %s\n' "$green" "$off" "$line"; done
printf '\n  %sTry it yourself:%s %s dev --regions eu,us --nodes 3\n' "$bold" "$off" "$mainstem"
