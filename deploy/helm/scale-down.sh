# Checks that an upgrade or a rollback can restart pods, and drains and removes the nodes whose pods it is about to
# delete. If this fails, Helm changes nothing.
set -euo pipefail

# Tools that render the chart themselves also run this hook before the first installation.
[[ -n ${PREVIOUS_REPLICAS:-} ]] || exit 0

if ! members=$(mainstem cluster nodes --json); then
    # An upgrade that keeps every pod may be the repair that the cluster needs.
    ((REPLICAS < PREVIOUS_REPLICAS)) || exit 0
    echo "refusing to scale down, because the cluster's members cannot be listed" >&2
    exit 1
fi
leaving=() down=() is_live=true
# The keys of each member are sorted, so "live" precedes "name".
while read -r line; do
    if [[ $line =~ ^\"live\":\ ([a-z]+) ]]; then
        is_live=${BASH_REMATCH[1]}
    elif [[ $line =~ ^\"name\":\ \"$RELEASE-([0-9]+)\" ]]; then
        ordinal=${BASH_REMATCH[1]}
        ((ordinal < REPLICAS)) || leaving+=("$RELEASE-$ordinal")
        if [[ $is_live == false ]] && ((ordinal < REPLICAS - 1 && ordinal < PREVIOUS_REPLICAS - 1)); then
            down+=("$RELEASE-$ordinal")
        fi
    fi
done <<<"$members"

# The controller restarts the last pod first, without checking the others or the disruption budget. It then waits for
# that pod, so only the last one may be down, as it is after an upgrade with wrong settings.
if ((${#down[@]})); then
    echo "refusing to restart pods while these are down: ${down[*]}. Repair them first, or pass --no-hooks" >&2
    exit 1
fi
((${#leaving[@]})) || exit 0

undrain() {
    for node in "${leaving[@]}"; do mainstem node undrain "$node" || true; done
    echo "refusing to scale down, because these nodes cannot leave: ${leaving[*]}" >&2
}
trap undrain EXIT
trap 'exit 1' TERM

# Mark all nodes first, so that no replica moves to a node that also leaves.
for node in "${leaving[@]}"; do mainstem node drain "$node" --no-wait; done
for node in "${leaving[@]}"; do
    # Bash handles signals during `wait`, but not during a foreground command.
    mainstem node drain "$node" &
    wait $!
done

# A drained node can still be a catalog voter, so it must be removed while its pod runs. The cluster rejects a removal
# that would cost a quorum, and also one that overlaps the voter change of the previous removal.
for node in "${leaving[@]}"; do
    deadline=$((SECONDS + 60))
    until mainstem node remove "$node" --yes; do
        ((SECONDS < deadline))
        sleep 1
    done
    leaving=("${leaving[@]:1}")
done
trap - EXIT

# Let the last voter change finish before a rolling update starts. The pods must be deleted in any case.
mainstem cluster health --within 30s --ignore-mirrors --ignore-backups || true
