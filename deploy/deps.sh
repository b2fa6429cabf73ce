#!/usr/bin/env bash
# Checks the tools that a task needs, and prints the command that installs the missing ones.
#
#   deploy/deps.sh [--install] [TASK..]
#
# The tasks are build (the default), python, deb, console, monitoring, nats, dist-test, network and ccache. On Debian and Ubuntu,
# --install installs the missing packages without starting their services. Root installs the build tools without that flag.
set -euo pipefail

if [[ "$(uname -s)" != Linux ]]; then
    echo "the Mainstem server and command line support Linux only; on $(uname -s), use a container (deploy/Dockerfile)" >&2
    exit 1
fi

install=''
[[ ${1:-} != --install ]] || { install=yes && shift; }
tasks=${*:-build}
[[ $tasks != build || $(id -u) != 0 ]] || install=yes
export PATH="$PATH:/usr/sbin:/sbin:$HOME/.cargo/bin"

packages=()
# `need COMMAND [PACKAGE]`
need() { command -v "$1" >/dev/null || packages+=("${2:-$1}"); }
# bindgen loads libclang at build time. The similarly named libclang-cpp is a different library and does not count.
has_libclang() {
    local place
    for place in "${LIBCLANG_PATH:-}" /usr/lib/llvm-*/lib /usr/lib/*-linux-gnu /usr/lib64 /usr/lib /usr/local/lib; do
        if compgen -G "$place/libclang.so*" >/dev/null || compgen -G "$place/libclang-[0-9]*.so*" >/dev/null; then
            return 0
        fi
    done
    [[ -f "${LIBCLANG_PATH:-}" ]]
}

for task in $tasks; do
    case $task in
    build)
        before=${#packages[@]}
        need g++
        need make
        has_libclang || packages+=(libclang-dev)
        # ccache is optional. It speeds up repeated builds of the C and C++ dependencies.
        ((${#packages[@]} == before)) || need ccache
        ;;
    ccache) need ccache ;;
    python) "${PYTHON:-python3}" -c 'import ensurepip, venv' 2>/dev/null || packages+=(python3 python3-venv) ;;
    deb) need dpkg-shlibdeps dpkg-dev ;;
    console)
        need chromium
        need chromedriver chromium-driver
        ;;
    nats) command -v nats-server >/dev/null || [[ -x /usr/sbin/nats-server ]] || packages+=(nats-server) ;;
    monitoring)
        need prometheus
        need promtool prometheus
        ;;
    dist-test)
        need fakeroot
        need lintian
        need man man-db
        need systemd-analyze systemd
        ;;
    network) need ip iproute2 ;;
    *)
        echo "unknown task '$task': see the comment in $0" >&2
        exit 2
        ;;
    esac
done

as_root() { if [[ $(id -u) == 0 ]]; then "$@"; else sudo -n "$@"; fi; }
apt_get() { as_root env DEBIAN_FRONTEND=noninteractive apt-get -qq -y --no-install-recommends "$@" >/dev/null; }

install_packages() {
    echo "installing: ${packages[*]}"
    # Packages ask this program whether they may start a service. An existing policy is left alone.
    local policy=/usr/sbin/policy-rc.d
    if [[ ! -e $policy ]]; then
        trap 'as_root rm -f /usr/sbin/policy-rc.d' EXIT
        printf '#!/bin/sh\nexit 101\n' | as_root install -m 755 /dev/stdin "$policy"
    fi
    if ! apt_get install "${packages[@]}" 2>/dev/null; then
        apt_get update
        apt_get install "${packages[@]}"
    fi
    # The tests start their own Prometheus, so the system's must not start at the next boot either.
    if [[ " ${packages[*]} " == *' prometheus '* ]] && command -v systemctl >/dev/null; then
        as_root systemctl --quiet --no-reload disable prometheus.service
    fi
}

if ((${#packages[@]})); then
    mapfile -t packages < <(printf '%s\n' "${packages[@]}" | sort -u)
    if [[ -n $install ]] && command -v apt-get >/dev/null; then
        install_packages
    else
        echo "missing: ${packages[*]}" >&2
        echo "On Debian or Ubuntu, this command installs them without starting any service:" >&2
        echo "    sudo deploy/deps.sh --install $tasks" >&2
        [[ " $tasks " != *' build '* ]] || echo "Other systems need a C++20 compiler, make and libclang." >&2
        exit 1
    fi
fi

# Under sudo, the caller's Rust installation is not on the PATH.
[[ " $tasks " == *' build '* && -z ${SUDO_USER:-} ]] || exit 0
need_rust=1.90
if ! command -v cargo >/dev/null; then
    echo "missing: Rust $need_rust or later; install it with:" >&2
    echo "    curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh" >&2
    exit 1
fi
have=$(rustc --version | cut -d' ' -f2)
if [[ "$(printf '%s\n' "$need_rust" "$have" | sort -V | head -1)" != "$need_rust" ]]; then
    echo "Rust $have is too old, $need_rust or later is needed: rustup update stable" >&2
    exit 1
fi
