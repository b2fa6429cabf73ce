#!/usr/bin/env bash
# Compares the API of the working tree with that of a release: check.sh python|rust COMMIT
set -euo pipefail

language=${1:?a language is needed} commit=${2:?a commit is needed}
cd "$(dirname "$0")/../../.."
work=${CARGO_TARGET_DIR:?run \`make check-api\`}/api
commit=$(git rev-parse --verify --quiet "$commit^{commit}") || {
    echo "commit $2 is missing; in a shallow clone, run \`git fetch --unshallow\`" >&2
    exit 1
}
released=$work/$commit
if [[ ! -d $released ]]; then
    mkdir -p "$released.new"
    git archive "$commit" | tar -x -C "$released.new"
    mv "$released.new" "$released"
fi

check_python() {
    local griffe=griffelib==2.4.1
    source src/python/environment.sh
    select_environment api
    prepare
    once griffe $griffe pip_install $griffe
    "$venv/bin/python" tests/support/compat/python_api.py "$released/src/python" src/python
}

# `document TREE DIR` writes rustdoc's JSON. Selecting only these packages keeps their types `#[non_exhaustive]`. The
# trees share compiled dependencies, but Cargo would mistake one's crates for the other's if their versions are equal.
document() (
    cd "$1"
    export CARGO_TARGET_DIR=$work/target CARGO_INCREMENTAL=0 RUSTC_BOOTSTRAP=1
    export RUSTDOCFLAGS='-Zunstable-options --output-format=json --document-private-items --document-hidden-items --cap-lints=allow'
    packages=(--package mainstem-protocol --package mainstem-client)
    cargo clean --quiet --locked "${packages[@]}"
    cargo doc --quiet --locked --no-deps "${packages[@]}"
    mkdir -p "$2"
    mv "$CARGO_TARGET_DIR"/doc/mainstem_{protocol,client}.json "$2"
)

check_rust() {
    local old new=$work/current crate
    old=$released/rustdoc-$(rustc --version | cut -d' ' -f2)
    [[ -f $old/mainstem_client.json ]] || document "$released" "$old"
    document . "$new"
    "${PYTHON:-python3}" tests/support/compat/rust_api.py "$old" "$new"
    if ! command -v cargo-semver-checks >/dev/null; then
        echo 'SKIPPED: the lints of cargo-semver-checks; install it with `cargo install --locked cargo-semver-checks`' >&2
        [[ -z ${MAINSTEM_REQUIRE_TOOLS:-} ]]
        return
    fi
    for crate in mainstem_protocol mainstem_client; do
        # Without the release type, a step from 0.3 to 0.4 would permit any change.
        cargo semver-checks --release-type minor --baseline-rustdoc "$old/$crate.json" --current-rustdoc "$new/$crate.json"
    done
}

"check_$language"
