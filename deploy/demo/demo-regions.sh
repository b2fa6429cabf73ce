#!/usr/bin/env bash
# Demonstrates region failover on this machine, with two closed three-node TLS clusters from `mainstem deploy`. A gRPC
# worker and a NATS worker use one API key, and keep running through a planned failover, the loss of a region and a
# failback. Every acknowledged message is accounted for.
#
#   demo-regions.sh [path of the mainstem binary]
#
# PYTHON selects an interpreter that has nats-py. KEEP=1 keeps the temporary directory.
set -euo pipefail

# shellcheck source-path=SCRIPTDIR
source "$(dirname "$0")/demo-lib.sh"
mainstem=${1:-$(default_binary)}
python=${PYTHON:-python3}

seen=()
declare -A pid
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

# Writes shop.toml with free ports, and lists the addresses of all nodes in `grpc_servers` and `nats_servers`.
grpc_servers='' nats_servers=''
describe_deployment() {
    local first port region number
    while :; do
        first=$((15000 + RANDOM % 15000))
        for ((port = first; port < first + 30; port++)); do free "$port" || continue 2; done
        break
    done
    port=$first
    for region in eu us; do
        printf '[regions.%s]\nnodes = [\n' "$region"
        for number in 1 2 3; do
            printf '  { name = "%s", host = "127.0.0.1:%d" },\n' "$region$number" "$port"
            grpc_servers+=${grpc_servers:+,}127.0.0.1:$port
            nats_servers+=${nats_servers:+,}127.0.0.1:$((port + 4))
            port=$((port + 5))
        done
        echo ']'
    done >"$dir/shop.toml"
}

start_region() {
    local name
    for name in "$1"{1,2,3}; do
        "$mainstem" server --config "$dir/shop/nodes/$name/mainstem.toml" --drain-timeout 3s >>"$dir/$name.log" 2>&1 &
        pid[$name]=$!
    done
}
in_region() { "$mainstem" --context "$@"; }
# Like `in_region`, but also prints the command.
show() {
    run --context "$@" >"$dir/command.log" 2>&1 || fail 'the command failed'
    sed "s|$dir/||g; s/^/    /" "$dir/command.log"
}
# `wait_until_healthy REGION [FLAG…]`
wait_until_healthy() {
    in_region "$1" cluster health --nodes 3 --interval 200ms --within 90s "${@:2}" >"$dir/health.log" 2>&1 ||
        fail "region $1 is not healthy"
}
# `count REGION STREAM`: prints the stream's message count.
count() { in_region "$1" stream info "$2" --format json 2>/dev/null | grep -oE '"messages": *[0-9]+' | head -1 | grep -oE '[0-9]+'; }
# `wait_for DESCRIPTION COMMAND…`: retries the command for up to a minute.
wait_for() {
    local what=$1 deadline=$((SECONDS + 60))
    shift
    until "$@"; do
        ((SECONDS < deadline)) || fail "timed out waiting for $what"
        sleep 0.2
    done
}
has() { [[ "$(count "$1" "$2")" == "$3" ]]; }
# `publish STREAM LABEL FIRST LAST`: publishes numbered messages as the application.
publish() { seq -f "$2-%.0f" "$3" "$4" | "$mainstem" pub "$1" --file - --quiet "${application[@]}" || fail 'a publish failed'; }

job_runs() { grep -oE 'job-[0-9]+' "$dir/$1.txt" || true; }
has_all_jobs() {
    kill -0 "${pid[$1]}" 2>/dev/null || fail "the $1 worker has exited"
    (($(job_runs "$1" | sort -u | wc -l) == jobs_added))
}
has_all_acks() { in_region us consumer info jobs "$1" --format json 2>/dev/null | grep -E "\"acknowledged\": *$jobs_added\b" >/dev/null; }
# Publishes 500 jobs, and waits until each worker has processed and acknowledged all of them.
jobs_added=0
add_jobs() {
    local worker
    publish jobs job $((jobs_added + 1)) $((jobs_added + 500))
    jobs_added=$((jobs_added + 500))
    for worker in grpc nats; do
        wait_for "the $worker worker" has_all_jobs "$worker"
        wait_for "the acks of the $worker worker" has_all_acks "$worker"
    done
}

"$python" -c 'import nats' 2>/dev/null ||
    fail 'the NATS worker needs nats-py: run `pip install nats-py`, or set PYTHON to an interpreter that has it'

chapter '1  Deploy two regions from one file'
describe_deployment
sed 's/^/    /' "$dir/shop.toml"
run deploy "$dir/shop.toml" >"$dir/deploy.log" 2>&1 || fail 'cannot generate the deployment'
for region in eu us; do start_region "$region"; done
for region in eu us; do wait_until_healthy "$region"; done
show eu gateway ls
good 'two closed clusters of three nodes, with TLS for clients, peers and links'

chapter '2  Start an application with one key'
for stream in orders jobs; do show eu stream create "$stream" >/dev/null; done
for worker in grpc nats; do show eu consumer create jobs "$worker" --ack-wait 5s >/dev/null; done
show eu stream create payments --durability mirrored >/dev/null
show eu user create shop --publish orders,jobs,payments --consume jobs --key-out "$dir/shop.key"
application=(--server "$grpc_servers" --tls-ca "$dir/shop/ca.pem" --key-file "$dir/shop.key" --connect-for 30s)
wait_for 'us to accept the key' eval 'in_region us user whoami --key-file "$dir/shop.key" >"$dir/whoami.log" 2>&1'
"$mainstem" consume jobs grpc --follow --ack "${application[@]}" >"$dir/grpc.txt" 2>"$dir/grpc.log" &
pid[grpc]=$!
"$python" "$(dirname "$0")/demo_worker.py" "$nats_servers" "$dir/shop/ca.pem" "$dir/shop.key" >"$dir/nats.txt" 2>"$dir/nats.log" &
pid[nats]=$!
publish orders before 1 10000
add_jobs
wait_for 'the mirror' has us orders 10000
show us region status
good 'a gRPC worker and a NATS worker each processed 500 jobs; us has the streams, the consumers and the user'

chapter '3  Fail over to us and back, as for maintenance'
show us region failover --from eu --yes
add_jobs
show eu region failback --from us --yes
add_jobs
good 'both workers followed the planned failover and the failback'

chapter '4  Region eu is lost'
wait_for 'the mirror' has us jobs "$jobs_added"
# `load STREAM`: publishes numbered messages to eu until that region is lost, and records the acks.
load() {
    local number=0
    while echo "load-$((++number))"; do sleep 0.002; done |
        in_region eu pub "$1" --file - --quiet --retry-for 0s --acks "$dir/$1.acks" >/dev/null 2>&1
}
last_ack() { grep -oE '"last[a-z_]*": *[0-9]+' "$dir/payments.acks" 2>/dev/null | tail -1 | grep -oE '[0-9]+' || echo 0; }
load payments &
loader=$!
wait_for 'the load' eval '(($(last_ack) >= 500))'
# Cut the link first, so that the loss always leaves the same orders behind.
in_region us gateway pause eu >/dev/null 2>&1
sleep 1
publish orders only-in-eu 1 19
for name in eu1 eu2 eu3; do
    kill -9 "${pid[$name]}"
    wait "${pid[$name]}" 2>/dev/null || true
    unset "pid[$name]"
done
wait "$loader" || true
in_region us gateway resume eu >/dev/null 2>&1 || true
say 'cut off and killed all nodes of eu under load; 19 orders were not mirrored yet'
show us region failover --from eu --force --yes
paid=$(last_ack)
in_region us sub payments --from beginning --raw >"$dir/payments.txt" 2>/dev/null
cmp -s <(head -n "$paid" "$dir/payments.txt") <(seq -f 'load-%.0f' "$paid") || fail 'an acknowledged payment is missing'
good "us has all $paid payments that eu acknowledged, because that stream has mirrored durability"
publish orders outage 1 1000
add_jobs
good 'the publisher and both workers continued in us, with the same key'

chapter '5  Restart eu and fail back'
start_region eu
wait_until_healthy eu --ignore-mirrors
show eu region failback --from us --yes
publish orders after 1 10
add_jobs
for region in eu us; do
    wait_for "all orders in $region" has "$region" orders 11010
    wait_until_healthy "$region"
done
kept=$(in_region eu sub orders-aside-1 --from beginning 2>/dev/null | grep -c only-in-eu || true)
[[ "$kept" == 19 ]] || fail "$kept of 19 orders were kept"
good 'both regions are healthy and have 11,010 orders; the 19 that only eu had are kept in orders-aside-1'
for worker in grpc nats; do
    good "the $worker worker processed all $jobs_added jobs without a restart; redeliveries: $(($(job_runs "$worker" | wc -l) - jobs_added))"
done

chapter 'Summary'
for line in "${seen[@]}"; do printf '  %s✔%s %s\n' "$green" "$off" "$line"; done
printf '\n  %sTry it yourself:%s %s dev --regions eu,us --nodes 3\n' "$bold" "$off" "$mainstem"
