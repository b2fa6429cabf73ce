# Helpers shared by the demo scripts. Source this file; it expects `mainstem` (the binary) and `dir` (the
# temporary directory) to be set.
# shellcheck shell=bash disable=SC2154

if [[ -z "${NO_COLOR:-}" && ( -t 1 || -n "${FORCE_COLOR:-}" ) ]]; then
    bold=$'\e[1m' dim=$'\e[2m' green=$'\e[32m' red=$'\e[31m' cyan=$'\e[36m' off=$'\e[0m'
else
    bold='' dim='' green='' red='' cyan='' off=''
fi
chapter() { printf '\n%s%s%s\n' "$bold$cyan" "$1" "$off"; }
say() { printf '  %s\n' "$1"; }
good() {
    printf '  %s✔%s %s\n' "$green" "$off" "$1"
    seen+=("$1")
}
fail() {
    printf '  %s✘ %s%s\n' "$red" "$1" "$off" >&2
    local log
    for log in "$dir"/*.log; do
        [[ -s "$log" ]] && { echo "the last lines of ${log##*/}:" >&2; tail -5 "$log" >&2; }
    done
    exit 1
}
shown() { printf "%'d" "$1" 2>/dev/null || printf '%d' "$1"; }
size_of() { stat -c %s "$1"; }
# `run ARGS…`: prints a mainstem command, then runs it. The command line is printed to descriptor 3, so that it stays
# visible when the output is redirected.
exec 3>&1
run() {
    {
        printf '  %s$ mainstem' "$dim"
        printf ' %s' "${@//"$dir/"/}"
        printf '%s\n' "$off"
    } >&3
    "$mainstem" "$@"
}

# Prints the binary of the package that contains this script, or else the command `mainstem`.
default_binary() {
    local packaged
    packaged=$(realpath -m -- "$(dirname "${BASH_SOURCE[0]}")/../../bin/mainstem")
    if [[ -x "$packaged" && "${BASH_SOURCE[0]}" -ef "${packaged%/bin/*}/share/mainstem/demo-lib.sh" ]]; then
        echo "$packaged"
    else
        echo mainstem
    fi
}
# Hides the user's contexts, API key and server settings, which belong to other clusters.
isolate() {
    unset "${!MAINSTEM_@}"
    export XDG_CONFIG_HOME=$dir/config
}

now_us() { echo "${EPOCHREALTIME/[.,]/}"; }
# Succeeds if a local port has no listener.
free() { ! (exec 4<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; }
