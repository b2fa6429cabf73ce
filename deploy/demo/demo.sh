#!/usr/bin/env bash
# Demonstrates replication on this machine. Starts three nodes, publishes a real file to a replicated stream, reads it
# back, and compares every byte. Then repeats the publish and kills the leader halfway through, to show that every
# acknowledged message is stored once and in order.
#
#   demo.sh [path of the mainstem binary]
#
# INPUT=file publishes the lines of that file. KEEP=1 keeps the temporary directory.
set -euo pipefail

lines_min=100000

# shellcheck source-path=SCRIPTDIR
source "$(dirname "$0")/demo-lib.sh"
mainstem=${1:-$(default_binary)}

seen=()
declare -A pid client peer
dir=$(mktemp -d "${TMPDIR:-/tmp}/mainstem-demo.XXXXXX")
isolate
end() {
    local name
    for name in "${!pid[@]}"; do kill "${pid[$name]}" 2>/dev/null || true; done
    for name in "${!pid[@]}"; do wait "${pid[$name]}" 2>/dev/null || true; done
    [[ -z "${publisher:-}" ]] || kill "$publisher" 2>/dev/null || true
    if [[ -n "${KEEP:-}" ]]; then echo "kept: $dir"; else rm -rf -- "$dir"; fi
}
trap end EXIT
trap 'exit 130' INT TERM

# Picks six consecutive free ports below the ephemeral range, so that a restarted node can bind its ports again.
choose_ports() {
    local first port
    while :; do
        first=$((15000 + RANDOM % 15000))
        for ((port = first; port < first + 6; port++)); do free "$port" || continue 2; done
        break
    done
    for name in n1 n2 n3; do
        client[$name]=127.0.0.1:$first peer[$name]=127.0.0.1:$((first + 1))
        first=$((first + 2))
    done
}

# `launch NAME FLAG…`: starts a node in the background.
launch() {
    local name=$1
    shift
    rm -f "$dir/$name.ports"
    "$mainstem" server --name "$name" --zone "zone-$name" --data-dir "$dir/$name" --ports-file "$dir/$name.ports" \
        --listen "${client[$name]}" --peer-listen "${peer[$name]}" \
        --monitor-listen 127.0.0.1:0 --drain-timeout 3s "$@" >>"$dir/$name.log" 2>&1 &
    pid[$name]=$!
}

ready() {
    local name=$1
    until [[ -s "$dir/$name.ports" ]]; do
        kill -0 "${pid[$name]}" 2>/dev/null || fail "node $name did not start"
        sleep 0.01
    done
}

# Prints the leader of a single-shard stream.
leader_of() { "$mainstem" shard ls "$1" 2>/dev/null | grep -oE 'n[1-3]\*' | head -1 | tr -d '*'; }

well() {
    "$mainstem" cluster health --exit-when-healthy --nodes 3 --interval 50ms --within 30s >"$dir/health.txt" 2>&1 ||
        { cat "$dir/health.txt" >&2; fail 'the cluster is not healthy'; }
}

# Finds a large text that exists on any Debian machine. Its records are lines, or paragraphs separated by blank lines.
find_input() {
    if [[ -n "${INPUT:-}" ]]; then
        source_name=$INPUT records=newline
        # Skips empty lines, and terminates the last line.
        grep -a . -- "$INPUT" >"$dir/input" || fail "$INPUT has no lines to publish"
        return
    fi
    enough() { [[ -s "$dir/input" && $(wc -l <"$dir/input") -ge $lines_min ]]; }
    source_name='the package catalogue (apt-cache dumpavail)' records=blank-line
    apt-cache dumpavail 2>/dev/null >"$dir/input" || true
    enough && return
    source_name='the package lists of apt'
    local list
    for list in /var/lib/apt/lists/*_Packages*; do
        [[ -e "$list" ]] && /usr/lib/apt/apt-helper cat-file "$list" 2>/dev/null
    done >"$dir/input" || true
    enough && return
    source_name='the installed packages (dpkg status)'
    cat /var/lib/dpkg/status 2>/dev/null >"$dir/input" || true
    enough && return
    records=newline
    source_name='the word list'
    cat /usr/share/dict/words 2>/dev/null >"$dir/input" || true
    enough && return
    source_name='the files of the installed packages'
    cat /var/lib/dpkg/info/*.list /var/lib/dpkg/info/*.md5sums 2>/dev/null >"$dir/input" || true
    enough && return
    source_name='the names of all files below /usr'
    find /usr -xdev -printf '%M %s %t %p\n' 2>/dev/null >"$dir/input" || true
    enough && return
    source_name='the names of all files'
    find / -xdev -printf '%M %s %t %p\n' 2>/dev/null >"$dir/input" || true
    enough || fail "no text of $lines_min lines found on this machine"
}

# Prints the number of records in a file.
count() { if [[ $records == blank-line ]]; then awk -v RS= 'END { print NR }' "$1"; else wc -l <"$1"; fi; }

chapter '1  A real file'
find_input
if [[ $records == blank-line ]]; then
    separator='\n\n'
    # Exactly one blank line after each record, as `sub` will print them.
    awk -v RS= '{ print $0 "\n" }' "$dir/input" >"$dir/records"
    what='records'
else
    separator='\n'
    cp "$dir/input" "$dir/records"
    what='lines'
fi
total=$(count "$dir/records")
bytes=$(size_of "$dir/records")
as_found=''
cmp -s "$dir/input" "$dir/records" || as_found=' (blank lines normalized)'
good "$source_name: $(shown "$(wc -l <"$dir/input")") lines, $(shown "$total") $what, $((bytes / 1048576)) MiB$as_found"

chapter '2  Three nodes, one cluster'
choose_ports
began=$(now_us)
launch n1 --bootstrap
ready n1
for name in n2 n3; do launch "$name" --join "${peer[n1]}"; done
for name in n2 n3; do ready "$name"; done
export MAINSTEM_SERVER="${client[n1]},${client[n2]},${client[n3]}"
well
good "a cluster of three processes after $((($(now_us) - began) / 1000)) ms, each with its own directory; MAINSTEM_SERVER=$MAINSTEM_SERVER"
run cluster nodes | sed 's/^/    /'

chapter '3  Publish the file to a stream with three replicas'
began=$(now_us)
run stream create PACKAGES >"$dir/create.txt" 2>&1 || { cat "$dir/create.txt" >&2; fail 'no stream'; }
good "created in $((($(now_us) - began) / 1000)) ms, including the client's startup"
began=$(now_us)
run pub PACKAGES --file "$dir/records" --record-separator "$records" 2>"$dir/pub.txt" || { cat "$dir/pub.txt" >&2; fail 'publishing failed'; }
us=$(($(now_us) - began))
sed 's/^/    /' "$dir/pub.txt" | tail -1
good "published $(shown "$total") $what, each acknowledged after two of three nodes had it on disk: $(shown $((total * 1000000 / us))) per second, $((bytes / us)) MB/s"
began=$(now_us)
run sub PACKAGES --from beginning --count "$total" --raw --delimiter "$separator" >"$dir/back" 2>"$dir/sub.txt" || { cat "$dir/sub.txt" >&2; fail 'reading failed'; }
us=$(($(now_us) - began))
cmp "$dir/records" "$dir/back" || fail 'the data read differs from the data published'
good "read $(shown "$total") $what back: $(shown $((total * 1000000 / us))) per second, $((bytes / us)) MB/s; every byte is the same"

chapter '4  Kill the leader during a publish'
run stream create AGAIN >"$dir/create.txt" 2>&1 || { cat "$dir/create.txt" >&2; fail 'no stream'; }
run shard ls AGAIN | sed 's/^/    /'
enough_acks=$((total / 4))
acked() { [[ -s "$dir/acks" ]] && tail -n 2 "$dir/acks" | sed -nE 's/.*"last" *: *([0-9]+).*/\1/p' | tail -1; }
# Use small batches, so that there are many acks and enough time to interrupt the publish.
run pub AGAIN --file "$dir/records" --record-separator "$records" --batch-bytes 16KiB --acks "$dir/acks" --quiet 2>"$dir/pub.txt" &
publisher=$!
while kill -0 "$publisher" 2>/dev/null; do
    now=$(acked || true)
    ((${now:-0} >= enough_acks)) && break
    sleep 0.005
done
leader=$(leader_of AGAIN || true)
[[ -n "$leader" ]] || fail 'the stream has no leader'
killed=$(now_us)
kill -9 "${pid[$leader]}" 2>/dev/null || fail "node $leader had already exited"
# Reap the process here, so that the shell does not print a "Killed" message.
wait "${pid[$leader]}" 2>/dev/null || true
unset "pid[$leader]"
before=$(acked || true)
interrupted=''
kill -0 "$publisher" 2>/dev/null && interrupted=yes
# Measure the longest gap between acks after the kill, by polling every few milliseconds.
last=$killed longest=0 size=$(size_of "$dir/acks")
while kill -0 "$publisher" 2>/dev/null; do
    now=$(size_of "$dir/acks")
    if ((now > size)); then
        at=$(now_us)
        ((at - last > longest)) && longest=$((at - last))
        last=$at size=$now
    fi
    sleep 0.002
done
wait "$publisher" || { cat "$dir/pub.txt" >&2; fail 'the publish failed'; }
publisher=''
if [[ -n "$interrupted" ]]; then
    good "killed the leader $leader after $(shown "${before:-0}") of $(shown "$total") $what were acknowledged; the publish continued"
    good "the longest pause between two acknowledgements was $((longest / 1000)) ms"
else
    say "this machine was too fast: all $(shown "$total") $what were acknowledged before the kill"
fi
run shard ls AGAIN | sed 's/^/    /'
run sub AGAIN --from beginning --raw --delimiter "$separator" >"$dir/back" 2>"$dir/sub.txt" || { cat "$dir/sub.txt" >&2; fail 'reading failed'; }
cmp "$dir/records" "$dir/back" || fail 'the stored data differs from the data published'
good "all $(shown "$total") acknowledged $what are stored once, in order, and byte for byte"

chapter "5  Restart $leader"
began=$(now_us)
launch "$leader" $([[ "$leader" == n1 ]] && echo --bootstrap || echo "--join ${peer[n1]}")
ready "$leader"
well
good "all three replicas are current again $((($(now_us) - began) / 1000)) ms after it was started"
run shard ls | sed 's/^/    /'
for stream in PACKAGES AGAIN; do
    MAINSTEM_SERVER=${client[$leader]} run sub "$stream" --from beginning --raw --delimiter "$separator" >"$dir/back" 2>"$dir/sub.txt" ||
        { cat "$dir/sub.txt" >&2; fail "reading from $leader failed"; }
    cmp "$dir/records" "$dir/back" || fail "$stream has changed"
done
good "both streams read through $leader: every byte the same"
for name in n1 n2 n3; do kill "${pid[$name]}"; done
for name in n1 n2 n3; do
    wait "${pid[$name]}" || fail "node $name did not exit cleanly"
    unset "pid[$name]"
done

chapter 'Summary'
for line in "${seen[@]}"; do printf '  %s✔%s %s\n' "$green" "$off" "$line"; done
printf '\n  %sTry it yourself:%s %s dev --nodes 3\n' "$bold" "$off" "$mainstem"
