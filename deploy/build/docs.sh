#!/usr/bin/env bash
# Builds the manual as a site with search.
#
#   docs.sh DIRECTORY    replaces DIRECTORY with the site
#
# mdBook comes from the PATH if it is recent enough. Otherwise it is installed into ~/.cache/mainstem/mdbook-VERSION, from
# conda-forge if micromamba or conda is available, and else with `cargo install`.
set -euo pipefail

version=0.5.2
site=${1:?usage: docs.sh DIRECTORY}
cache=${XDG_CACHE_HOME:-$HOME/.cache}/mainstem
prefix=$cache/mdbook-$version

from_conda() {
    local conda
    for conda in "${MAMBA_EXE:-}" micromamba mamba "${CONDA_EXE:-}" conda; do
        if type -P "$conda" >/dev/null; then
            "$conda" create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "mdbook=$version"
            return
        fi
    done
    return 1
}

from_cargo() { type -P cargo >/dev/null && cargo install mdbook --locked --version "$version" --root "$prefix"; }

# Each minor version of mdBook changes its configuration and its HTML.
if [[ $(mdbook --version 2>/dev/null) != "mdbook v${version%.*}."* ]]; then
    mkdir -p "$cache"
    (
        flock 9
        [[ ! -x $prefix/bin/mdbook ]] || exit 0
        echo "installing mdBook $version into $prefix"
        rm -rf -- "$prefix"
        from_conda || from_cargo || { echo "cannot install mdBook: put version $version on the PATH" && exit 1; }
    ) 9>"$prefix.lock" >&2
    PATH=$prefix/bin:$PATH
fi

exec "${PYTHON:-python3}" "$(dirname "$0")/book.py" "$site"
