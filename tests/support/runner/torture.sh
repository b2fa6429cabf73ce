#!/usr/bin/env bash
# Runs the randomised tests. Use it through `make torture`.
#
# With MINUTES, it runs each part with one new seed after another until the time is up. Otherwise it runs each part once,
# with ROUNDS crash rounds, SCHEDULES fault schedules, SEEDS simulation seeds and every pair of choices of the combination
# test. PART selects the parts.
set -euo pipefail

for name in MINUTES SEED; do
    [[ ${!name:-1} =~ ^(0|[1-9][0-9]*)$ ]] || { echo "$name must be a whole number, not '${!name}'" >&2 && exit 2; }
done
profile=${TORTURE_PROFILE:-release}
cargo_test=(cargo test --profile "$profile" --locked --workspace)
declare -A arguments=(
    [crashes]='--test node -- torture:: --test-threads=1'
    # Without a test of the root package, Cargo would compile the dependencies again. The filter skips all tests of `node`.
    [injection]='--test injection --test node -- --skip ::'
    [schedules]='--test cluster -- random_schedules --include-ignored'
    [combinations]='--test cluster -- every_pair_of_choices --include-ignored'
    [properties]='--lib --test machine --test storage --'
    [simulation]='--test simulation -- --test-threads=1'
)
read -ra parts <<<"${PART:-crashes injection schedules combinations properties simulation}"
for part in "${parts[@]}"; do
    [[ -v arguments[$part] ]] || { echo "PART must be one of: ${!arguments[*]}" >&2 && exit 2; }
done
for part in "${parts[@]}"; do
    "${cargo_test[@]}" --no-run ${arguments[$part]}
done

seed=${SEED:-$((RANDOM * 32768 + RANDOM))}
runs=0 replays=()
# `run PART ROUNDS [SEED]`
run() {
    local replay="make torture PART=$1 ROUNDS=$2 SCHEDULES=$2"
    if [[ -n ${3:-} ]]; then replay+=" SEED=$3"; else replay+=" SEEDS=$SEEDS"; fi
    [[ $1 != combinations ]] || replay+=${CASES:+ CASES=$CASES}${COMBINATION:+ COMBINATION=$COMBINATION}
    replay+=${TORTURE_PROFILE:+ TORTURE_PROFILE=$profile}
    # The tests of planted bugs and of past failures choose their own seeds.
    local skipped=()
    [[ -z ${3:-} ]] || skipped=(--skip caught --skip injected_bugs --skip catalog_replica_is_replaced)
    echo "=== $replay"
    runs=$((runs + 1))
    env ROUNDS="$2" ${3:+SEED=$3 PROPTEST_RNG_SEED=$3} "${cargo_test[@]}" --quiet ${arguments[$1]} "${skipped[@]}" --nocapture ||
        replays+=("$replay")
}

if [[ -n ${MINUTES:-} ]]; then
    export CASES=${CASES:-10}
    deadline=$((SECONDS + MINUTES * 60))
    while ((runs == 0 || SECONDS < deadline)); do
        # Each round uses the next seed.
        run "${parts[runs % ${#parts[@]}]}" 3 $((seed + runs * 3))
    done
else
    for part in "${parts[@]}"; do
        case $part in
        simulation) run "$part" 1 "${SEED:-}" ;;
        schedules) run "$part" "$SCHEDULES" "$seed" ;;
        *) run "$part" "$ROUNDS" "$seed" ;;
        esac
    done
fi
((${#replays[@]} == 0)) || printf 'Replay a failure with: %s\n' "${replays[@]}"
echo "$((runs - ${#replays[@]})) runs passed, ${#replays[@]} failed"
((${#replays[@]} == 0))
