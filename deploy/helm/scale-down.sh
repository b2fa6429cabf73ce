# Drains and removes the nodes whose pods an upgrade or a rollback is about to delete. If this fails, Helm changes nothing.
set -euo pipefail

# Tools that render the chart themselves also run this hook before the first installation.
[[ -n ${PREVIOUS_REPLICAS:-} ]] || exit 0

if ! members=$(mainstem node ls --json); then
    # An upgrade that keeps every pod may be the repair that the cluster needs.
    ((REPLICAS < PREVIOUS_REPLICAS)) || exit 0
    echo "refusing to scale down, because the cluster's members cannot be listed" >&2
    exit 1
fi
leaving=()
while read -r line; do
    if [[ $line =~ ^\"name\":\ \"($RELEASE-([0-9]+))\" ]] && ((BASH_REMATCH[2] >= REPLICAS)); then
        leaving+=("${BASH_REMATCH[1]}")
    fi
done <<<"$members"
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
