#!/usr/bin/env bash
# Packages a binary into DIR: a tarball, a Debian package, the Python wheel, and their checksums in SHA256SUMS.
#
#   deploy/build/dist.sh BINARY DIR
#   deploy/build/dist.sh --check    only checks the settings and tools, before a long build
#
#   FORMATS="tar deb wheel"    the packages to build
#   COMPRESSION=fast           larger packages in less time
#   MAINTAINER="Name <mail>"   the maintainer of the Debian package
#   ALLOW_LOCAL_LIBRARIES=1    for tests: accepts a binary with a shared RocksDB, and appends ".local" to the version
set -euo pipefail
umask 022

die() {
    echo "dist: $1" >&2
    exit 1
}

if [[ $* == --check ]]; then
    [[ -z ${ROCKSDB_PREFIX:-} || ${ALLOW_LOCAL_LIBRARIES:-} == 1 ]] || die 'packages must contain RocksDB: unset ROCKSDB_PREFIX'
else
    [[ $# == 2 && -n $2 ]] || die 'usage: deploy/build/dist.sh BINARY DIR'
    [[ -f $1 && -x $1 ]] || die "$1 is not an executable file"
    binary=$(realpath -- "$1")
    out=$(realpath -m -- "$2")
fi
cd "$(dirname "$0")/../.."

read -ra formats <<<"${FORMATS:-tar deb wheel}"
for format in "${formats[@]}"; do
    [[ $format =~ ^(tar|deb|wheel)$ ]] || die "unknown format '$format': FORMATS can contain tar, deb and wheel"
    [[ $format != deb ]] || deploy/build/deps.sh deb || die 'to skip the Debian package, set FORMATS="tar wheel"'
done
case ${COMPRESSION:-best} in
best) gzip_level=9 deb_compression=(-Zxz) ;;
fast) gzip_level=1 deb_compression=(-Zgzip -z1) ;;
*) die "COMPRESSION must be best or fast, not '$COMPRESSION'" ;;
esac
deploy/build/deps.sh python
[[ $* != --check ]] || exit 0

[[ $("$binary" --version) =~ ^mainstem\ ([0-9.]+)(\ \(([0-9a-f]+)(-dirty)?\))?$ ]] || die "$binary is not a Mainstem binary"
version=${BASH_REMATCH[1]} commit=${BASH_REMATCH[3]} dirty=${BASH_REMATCH[4]}
dynamic=$(readelf --dynamic "$binary") local_libraries=''
if [[ $dynamic =~ librocksdb|\((RPATH|RUNPATH)\) ]]; then
    problem="$binary needs a shared RocksDB or a library directory of this machine"
    [[ ${ALLOW_LOCAL_LIBRARIES:-} == 1 ]] || die "$problem: run \`make dist\` without PROGRAM and ROCKSDB_PREFIX"
    echo "dist: $problem; do not distribute these packages" >&2
    local_libraries=yes
fi
if [[ -z ${SOURCE_DATE_EPOCH:-} ]]; then
    SOURCE_DATE_EPOCH=$(git show --no-patch --format=%ct "${commit:-HEAD}" 2>/dev/null || stat -c %Y "$binary")
fi
export SOURCE_DATE_EPOCH
# Many commits share a version number. The commit time makes apt treat a later commit as an upgrade.
version+=+$(date -u -d "@$SOURCE_DATE_EPOCH" +%Y%m%d%H%M%S)${commit:+.$commit}${dirty:+.dirty}${local_libraries:+.local}

work=$(mktemp -d "${TMPDIR:-/tmp}/mainstem-dist.XXXXXX")
trap 'rm -rf -- "$work"' EXIT
prefix=$work/prefix
mkdir "$work/out"

# Collects the files that the tarball and the Debian package share, in the layout of /usr/local.
stage() {
    [[ ! -d $prefix ]] || return 0
    local share=$prefix/share
    mkdir -p "$prefix/bin" "$share"/{man/man1,bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}
    strip --remove-section=.comment -o "$prefix/bin/mainstem" "$binary"
    "$binary" help-man "$share/man/man1" >/dev/null
    gzip -9n "$share"/man/man1/*.1
    "$binary" completions bash >"$share/bash-completion/completions/mainstem"
    "$binary" completions zsh >"$share/zsh/site-functions/_mainstem"
    "$binary" completions fish >"$share/fish/vendor_completions.d/mainstem.fish"
    install -D -m 644 -t "$prefix/lib/systemd/system" deploy/systemd/mainstem.service
    install -D -m 644 deploy/systemd/sysusers.conf "$prefix/lib/sysusers.d/mainstem.conf"
    install -D -m 755 -t "$share/mainstem" deploy/demo/demo.sh deploy/demo/demo-regions.sh
    install -D -m 644 -t "$share/mainstem" deploy/demo/demo-lib.sh deploy/demo/demo_worker.py deploy/systemd/mainstem.toml
    install -D -m 644 -t "$share/mainstem/prometheus" deploy/prometheus/{prometheus,rules}.yml
    install -D -m 644 -t "$share/mainstem/grafana" deploy/grafana/mainstem.json
    mkdir -p "$share/doc/mainstem"
    "${PYTHON:-python3}" deploy/build/licenses.py >"$share/doc/mainstem/THIRD-PARTY-LICENSES"
    # The manual, and the files that it links to.
    tar -c --exclude=__pycache__ --exclude='.*' --exclude=venv -- *.md LICENSE docs proto/mainstem/v1 proto/{README.md,buf.yaml,service-config.json} bench/README.md \
        src/client/README.md deploy/{Dockerfile*,compose,grafana,helm,kubernetes,prometheus,systemd} |
        tar -x --no-same-owner -C "$share/doc/mainstem"
    chmod -R u=rwX,go=rX "$prefix"
}

build_tar() {
    stage
    local name
    name=mainstem-$version-linux-$(uname -m)
    tar -c -C "$work" --transform "s/^prefix/$name/" --sort=name --owner=0 --group=0 --numeric-owner \
        --mtime="@$SOURCE_DATE_EPOCH" prefix | gzip "-${gzip_level}n" >"$work/out/$name.tar.gz"
}

build_deb() {
    stage
    local root=$work/deb maintainer=${MAINTAINER:-Mainstem maintainers <maintainers@mainstem.example>}
    local doc=$root/usr/share/doc/mainstem architecture libraries control
    mkdir -p "$root"/{DEBIAN,etc/mainstem}
    cp -a "$prefix" "$root/usr"
    mv "$root/usr/share/mainstem/mainstem.toml" "$root/etc/mainstem"
    mv "$root"/usr/share/zsh/{site-functions,vendor-completions}
    sed -i 's|/usr/local/bin/|/usr/bin/|' "$root/usr/lib/systemd/system/mainstem.service"
    install -D -m 644 deploy/debian/needrestart.conf "$root/etc/needrestart/conf.d/mainstem.conf"
    install -D -m 644 deploy/debian/lintian-overrides "$root/usr/share/lintian/overrides/mainstem"
    rm "$doc/LICENSE"
    install -m 644 deploy/debian/copyright "$doc"
    printf 'mainstem (%s) unstable; urgency=medium\n\n  * See CHANGELOG.md.\n\n -- %s  %s\n' \
        "$version" "$maintainer" "$(date -u -R -d "@$SOURCE_DATE_EPOCH")" | gzip -9n >"$doc/changelog.gz"

    # dpkg-shlibdeps runs only in a directory that has a debian/control.
    install -D /dev/null "$work/debian/control"
    libraries=$(cd "$work" && dpkg-shlibdeps ${local_libraries:+--ignore-missing-info} -O "$root/usr/bin/mainstem")
    architecture=$(dpkg --print-architecture)
    control=$(<deploy/debian/control)
    control=${control/@VERSION@/$version}
    control=${control/@ARCHITECTURE@/$architecture}
    control=${control/@MAINTAINER@/"$maintainer"}
    control=${control/@SIZE@/$(du -sk --apparent-size "$root" | cut -f1)}
    echo "${control/@LIBRARIES@/${libraries#shlibs:Depends=}}" >"$root/DEBIAN/control"
    install -m 755 -t "$root/DEBIAN" deploy/debian/{postinst,prerm,postrm}
    (cd "$root" && find etc -type f -printf '/%p\n' | sort >DEBIAN/conffiles)
    (cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum >DEBIAN/md5sums)
    dpkg-deb --build --root-owner-group "${deb_compression[@]}" "$root" "$work/out" >/dev/null
}

build_wheel() { src/python/wheel.sh "$work/out" >/dev/null; }

for format in "${formats[@]}"; do "build_$format"; done
cd "$work/out"
packages=(*)
sha256sum -- "${packages[@]}" >SHA256SUMS
mkdir -p "$out"
mv -- "${packages[@]}" SHA256SUMS "$out"
for file in "${packages[@]}" SHA256SUMS; do echo "$out/$file"; done
