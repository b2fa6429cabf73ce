#!/usr/bin/env bash
# Checks the build dependencies: Rust, and a C++ compiler and libclang for RocksDB. When run as root on Debian or Ubuntu,
# installs missing packages. Otherwise prints the command that installs them.
set -euo pipefail

if [[ "$(uname -s)" != Linux ]]; then
    echo "the Mainstem server and command line support Linux only; on $(uname -s), use a container (deploy/Dockerfile)" >&2
    exit 1
fi

need_rust=1.90
packages=()
command -v g++ >/dev/null || packages+=(g++)
command -v make >/dev/null || packages+=(make)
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
has_libclang || packages+=(libclang-dev)
# ccache is optional. It speeds up repeated builds of the C and C++ dependencies.
optional=()
command -v ccache >/dev/null || optional+=(ccache)

if ((${#packages[@]})); then
    if command -v apt-get >/dev/null && [[ "$(id -u)" == 0 ]]; then
        echo "installing: ${packages[*]} ${optional[*]:-}"
        export DEBIAN_FRONTEND=noninteractive
        apt-get install -y --no-install-recommends "${packages[@]}" "${optional[@]}" >/dev/null 2>&1 ||
            { apt-get update && apt-get install -y --no-install-recommends "${packages[@]}" "${optional[@]}"; }
    else
        echo "missing: ${packages[*]}" >&2
        echo "install them, on Debian or Ubuntu with:" >&2
        echo "    sudo apt-get install ${packages[*]} ${optional[*]:-}" >&2
        echo "(elsewhere: a C++20 compiler, make and libclang)" >&2
        exit 1
    fi
fi

export PATH="$PATH:$HOME/.cargo/bin"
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
