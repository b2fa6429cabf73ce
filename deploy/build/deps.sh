#!/usr/bin/env bash
# Provides the tools that a task needs, or prints the command that installs the missing ones.
#
#   deploy/build/deps.sh [--install] [TASK..]
#   deploy/build/deps.sh --env          prints the `export` lines that cargo needs after the task `build`, if any
#   deploy/build/deps.sh --pip-wheel    runs the task `python`, and prints the path of a wheel of pip
#
# The tasks are build (the default), python, deb, console, monitoring, nats, curl, go, java, dist-test, install-test, network,
# buf, helm, kubernetes, cargo-deny and actionlint.
# On Debian and Ubuntu, --install installs the missing packages without starting their services. For build and python, root
# installs them without that flag, and other users get libclang and pip in ~/.cache/mainstem. Debian lacks the programs of the
# last five tasks, so those come from the PATH, or from conda-forge into ~/.cache/mainstem/TASK/bin. The task nats also downloads a
# recent nats-server for the differential test, unless NATS_REFERENCE names one.
set -euo pipefail

if [[ "$(uname -s)" != Linux ]]; then
    echo "the Mainstem server supports Linux only; on $(uname -s), use a container (deploy/Dockerfile), or \`make client\`" >&2
    exit 1
fi

export PATH="$PATH:/usr/sbin:/sbin:$HOME/.cargo/bin"
cache=${XDG_CACHE_HOME:-$HOME/.cache}/mainstem
python=${PYTHON:-python3}

has() { command -v "$1" >/dev/null; }

# Prints the first argument that is a file.
first_file() {
    local file
    for file in "$@"; do [[ ! -f $file ]] || { echo "$file" && return 0; }; done
    return 1
}

# bindgen loads libclang at build time. The similarly named libclang-cpp is a different library and does not count.
libclang_in() {
    local place
    for place in "$@"; do first_file "$place" "$place"/libclang{,-[0-9]*}.so* && return 0; done
    return 1
}

has_libclang() {
    libclang_in "${LIBCLANG_PATH:-}" "$cache/libclang/lib" /usr/lib/{llvm-*/lib,*-linux-gnu} /usr/{lib64,lib,local/lib} >/dev/null
}

pip_wheel() {
    local library
    library=$("$python" -ISc 'import os; print(os.path.dirname(os.__file__))')
    first_file {"$library/ensurepip/_bundled",/usr/share/python-wheels,"$cache/pip"}/pip-*.whl
}

# A downloaded libclang stays in use when the system gets one, because a change of these variables makes cargo recompile.
print_environment() {
    local lib=$cache/libclang/lib
    [[ ${LIBCLANG_PATH:-$lib} == "$lib" ]] || return 0
    if [[ -d $lib ]]; then
        printf 'export LIBCLANG_PATH=%q\n' "$lib"
        if [[ -e $lib/needs-search-path ]]; then
            local others=:${LD_LIBRARY_PATH:-}
            others=${others//":$lib"/}
            printf 'export LD_LIBRARY_PATH=%q\n' "$lib${others%:}"
        fi
    elif ! has_libclang || first_file /usr/{lib*,local/lib,lib/llvm-*/lib}/clang/*/include/stddef.h >/dev/null; then
        return 0
    fi
    # libclang is packaged without its builtin headers. RocksDB's C API needs only stdbool.h and stddef.h, so GCC's will do.
    printf 'export BINDGEN_EXTRA_CLANG_ARGS=%q\n' "${BINDGEN_EXTRA_CLANG_ARGS:--idirafter$(g++ -print-file-name=include)}"
}

# Prints the distribution's default version of LLVM. Arguments are passed to apt-cache.
llvm_version() { apt-cache "$@" depends libclang-dev 2>/dev/null | grep -m1 -oP 'libclang-\K[0-9]+(?=-dev)'; }

# The download functions run in a temporary directory and leave their result in ./out. They are called as conditions, where
# `set -e` has no effect.

# Writes an apt.conf that needs no privileges, and downloads package lists, because the system's may be missing or stale.
# The argument holds further settings.
private_apt() {
    has apt-get && mkdir -p {lists,archives}/partial || return 1
    cat >apt.conf <<EOF
Dir::State::Lists "$PWD/lists";
Dir::Cache "$PWD";
Dir::Cache::Archives "$PWD/archives";
Debug::NoLocking "true";
Acquire::Languages "none";
#clear APT::Update;
${1:-}
EOF
    # An unrelated repository may be broken. If a needed list is missing, the download fails.
    apt-get -c apt.conf -qq update || true
}

# Unpacks a package, and those of its dependencies that are not installed, into ./root.
unpack() {
    local archive
    apt-get -c apt.conf -qq -y --no-install-recommends --download-only --reinstall install "$1" || return 1
    for archive in archives/*.deb; do dpkg-deb --extract "$archive" root || return 1; done
}

pip_from_apt() { private_apt && unpack python3-pip-whl && mv root/usr/share/python-wheels out; }

libclang_from_apt() {
    local version library
    private_apt && version=$(llvm_version -c apt.conf) && unpack "libclang1-$version" && mkdir -p out/lib || return 1
    find root -path '*-linux-gnu/*.so*' -xtype f -exec ln -fL -t out/lib {} + && library=$(libclang_in out/lib) || return 1
    # LLVM's libraries find each other through their run path, but libraries such as libxml2 have none.
    [[ $(ldd "$library") != *'not found'* ]] || touch out/lib/needs-search-path
}

# Debian's stable releases have a nats-server without the features under test. Its other suites drop superseded versions, so the
# current version is the fallback. Only the binary is extracted, and the system's package sources stay unchanged.
nats_from_debian() {
    local version=2.15.1 keyring=/usr/share/keyrings/debian-archive-keyring.gpg
    printf "deb [signed-by=$keyring target=Packages] http://deb.debian.org/debian %s main\n" testing unstable >sources.list
    private_apt "Dir::Etc::SourceList \"$PWD/sources.list\"; Dir::Etc::SourceParts \"-\";" || return 1
    if ! apt-get -c apt.conf -qq download "nats-server=$version-*"; then
        echo "nats-server $version is unavailable; trying Debian's current version" >&2
        apt-get -c apt.conf -qq download nats-server || return 1
    fi
    dpkg-deb --extract nats-server_*.deb root && mkdir out && mv root/usr/*bin/nats-server out && out/nats-server --version
}

conda_create() {
    local conda
    conda=$(first_file "${MAMBA_EXE:-}" "$(type -P micromamba)" "$(type -P mamba)" "${CONDA_EXE:-}" "$(type -P conda)") &&
        "$conda" create --quiet --yes --prefix "$PWD/out" --override-channels --channel conda-forge "$@"
}

libclang_from_conda() { conda_create libclang13 && libclang_in out/lib >/dev/null; }
buf_from_conda() { conda_create buf=1; }
helm_from_conda() { conda_create kubernetes-helm=4; }
cargo-deny_from_conda() { conda_create cargo-deny=0.19; }
actionlint_from_conda() { conda_create actionlint=1.7; }
kubernetes_from_conda() { conda_create kubernetes-server=1.34 kubernetes-client=1.34 etcd; }

# `download NAME SOURCE..` creates $cache/NAME atomically, from the first source that works. It fails if the package manager is
# going to install the tool instead.
download() (
    [[ -z $install ]] && mkdir -p "$cache" && exec 9>"$cache/$1.lock" && flock 9 || exit 1
    [[ ! -d $cache/$1 ]] || exit 0
    echo "downloading $1 into $cache/$1"
    work=$(mktemp -d "$cache/$1.XXXXXX") && cd "$work" || exit 1
    trap 'rm -rf -- "$work"' EXIT
    for source in "${@:2}"; do
        rm -rf out
        "$1_from_$source" && mv out "$cache/$1" && exit 0
    done
    exit 1
)

install=''
case ${1:-} in
--env)
    print_environment
    exit
    ;;
--pip-wheel)
    "$0" python >&2
    pip_wheel
    exit
    ;;
--install) install=yes && shift ;;
esac
tasks=${*:-build}
[[ $EUID != 0 || ! $tasks =~ ^(build|python|\ )+$ ]] || install=yes
has apt-get || install=''

packages=()
# `need COMMAND [PACKAGE]`
need() { has "$1" || packages+=("${2:-$1}"); }
# `need_jar NAME PACKAGE`
need_jar() { [[ -f /usr/share/java/$1.jar ]] || packages+=("$2"); }

unavailable=''
# `need_download TASK COMMAND..`
need_download() {
    type -P "${@:2}" >/dev/null || install='' download "$1" conda || unavailable+=" ${*:2}"
}

for task in $tasks; do
    case $task in
    build)
        need g++
        need make
        has_libclang || download libclang apt conda || packages+=(libclang)
        ;;
    python)
        if [[ $python == python3 ]] && ! has python3; then
            packages+=(python3 python3-venv)
        elif ! "$python" -c 'import sys; sys.exit(sys.version_info < (3, 10))'; then
            echo "$python is not Python 3.10 or later: set PYTHON to another interpreter" >&2
            exit 1
        else
            pip_wheel >/dev/null || download pip apt || packages+=(python3-venv)
        fi
        ;;
    deb) need dpkg-shlibdeps dpkg-dev ;;
    console)
        need chromium
        need chromedriver chromium-driver
        need openssl
        # Otherwise apt would choose MariaDB's client.
        has glewlwyd || packages+=(glewlwyd dbconfig-sqlite3)
        ;;
    nats)
        need nats-server
        [[ -n ${NATS_REFERENCE:-} ]] || install='' download nats debian ||
            echo "cannot download nats-server 2.15 for the differential test: set NATS_REFERENCE to its path" >&2
        ;;
    curl)
        need curl
        need jq
        ;;
    go)
        need go golang-go
        need protoc protobuf-compiler
        need protoc-gen-go
        need protoc-gen-go-grpc
        [[ -d /usr/share/gocode/src/google.golang.org/grpc ]] || packages+=(golang-google-grpc-dev)
        [[ -d /usr/share/gocode/src/google.golang.org/protobuf ]] || packages+=(golang-github-golang-protobuf-1-5-dev)
        [[ -d /usr/share/gocode/src/go.opentelemetry.io/otel ]] || packages+=(golang-opentelemetry-otel-dev)
        ;;
    java)
        need javac default-jdk-headless
        need protoc protobuf-compiler
        need grpc_java_plugin protobuf-compiler-grpc-java-plugin
        [[ -f /usr/include/google/protobuf/field_mask.proto ]] || packages+=(libprotobuf-dev)
        # libgrpc-java does not depend on the libraries that it needs.
        need_jar grpc-api libgrpc-java
        need_jar geronimo-annotation-1.3-spec libgeronimo-annotation-1.3-spec-java
        need_jar gson libgoogle-gson-java
        need_jar guava libguava-java
        need_jar netty-codec-http2 libnetty-java
        need_jar netty-tcnative libnetty-tcnative-java
        need_jar perfmark-api libperfmark-java
        need_jar protobuf libprotobuf-java
        ;;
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
    install-test)
        need debootstrap
        need docker docker.io
        need openssl
        [[ -e /usr/share/keyrings/debian-archive-keyring.gpg ]] || packages+=(debian-archive-keyring)
        ;;
    network) need ip iproute2 ;;
    buf | helm | cargo-deny | actionlint) need_download "$task" "$task" ;;
    kubernetes)
        need openssl
        need_download kubernetes etcd kubectl kube-{apiserver,controller-manager,scheduler}
        ;;
    *)
        echo "unknown task '$task': see the comment in $0" >&2
        exit 2
        ;;
    esac
done

as_root() { if [[ $(id -u) == 0 ]]; then "$@"; else sudo -n "$@"; fi; }
apt_get() { as_root env DEBIAN_FRONTEND=noninteractive apt-get -qq -y --no-install-recommends "$@" >/dev/null; }

# Replaces `libclang` with the library and its builtin headers. libclang-dev would add large static libraries.
apt_install() {
    local package version names=()
    for package in "${packages[@]}"; do
        if [[ $package == libclang ]]; then
            version=$(llvm_version) || { echo 'apt has no libclang' >&2 && return 1; }
            names+=("libclang1-$version" "libclang-common-$version-dev")
        else
            names+=("$package")
        fi
    done
    apt_get install "${names[@]}"
}

install_packages() {
    echo "installing: ${packages[*]}"
    # Packages ask this program whether they may start a service. An existing policy is left alone.
    local policy=/usr/sbin/policy-rc.d
    if [[ ! -e $policy ]]; then
        trap 'as_root rm -f /usr/sbin/policy-rc.d' EXIT
        printf '#!/bin/sh\nexit 101\n' | as_root install -m 755 /dev/stdin "$policy"
    fi
    # By default, Glewlwyd creates a system user and a database. Without a configuration file, it copies one from
    # /usr/share/doc, which minimal images omit.
    if [[ " ${packages[*]} " == *' glewlwyd '* ]]; then
        echo 'glewlwyd glewlwyd/config_type select No configuration' | as_root debconf-set-selections
        [[ -e /etc/glewlwyd/glewlwyd.conf ]] || as_root install -D -m 644 /dev/null /etc/glewlwyd/glewlwyd.conf
    fi
    if ! apt_install 2>/dev/null; then
        apt_get update
        apt_install
    fi
    # The tests start their own servers, so the system's must not start at the next boot either.
    local service
    for service in glewlwyd prometheus; do
        if [[ " ${packages[*]} " == *" $service "* ]] && has systemctl; then
            as_root systemctl --quiet --no-reload disable "$service.service"
        fi
    done
}

if ((${#packages[@]})); then
    mapfile -t packages < <(printf '%s\n' "${packages[@]}" | sort -u)
    if [[ -n $install ]]; then
        install_packages
    else
        echo "missing: ${packages[*]}" >&2
        echo "On Debian or Ubuntu, this command installs them without starting any service:" >&2
        echo "    sudo deploy/build/deps.sh --install $tasks" >&2
        [[ " $tasks " != *' build '* ]] || echo "Other systems need a C++20 compiler, make and libclang." >&2
        exit 1
    fi
fi

if [[ -n $unavailable ]]; then
    echo "needed:$unavailable" >&2
    echo "Put these programs on the PATH, or install micromamba or conda so that this script can download them." >&2
    exit 1
fi

# Under sudo, the caller's Rust installation is not on the PATH.
[[ " $tasks " == *' build '* && -z ${SUDO_USER:-} ]] || exit 0
need_rust=1.100
if ! has cargo; then
    echo "missing: Rust $need_rust or later; install it with:" >&2
    echo "    curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh" >&2
    exit 1
fi
have=$(rustc --version | cut -d' ' -f2)
if [[ "$(printf '%s\n' "$need_rust" "$have" | sort -V | head -1)" != "$need_rust" ]]; then
    echo "Rust $have is too old, $need_rust or later is needed: rustup update stable" >&2
    exit 1
fi
