#!/usr/bin/env bash
# Type-checks the examples and integration tests of released commits against today's libraries.
#
# usage: compat.sh COMMIT...
#
# Each commit is unpacked as a workspace of its own. Each package gets an empty library and depends on
# today's crate of that name instead.
set -euo pipefail
cd "$(dirname "$0")/.."
: "${1:?usage: compat.sh COMMIT...}"
root=$PWD
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$root/target}
old=$root/target/compat

check() (
    commit=$1
    git cat-file -e "$commit^{commit}" 2>/dev/null || {
        echo "commit $commit is not in this clone: run git fetch --unshallow" >&2
        exit 1
    }
    rm -rf "$old"
    mkdir -p "$old"
    git archive "$commit" | tar -xm -C "$old"
    cp Cargo.lock "$old"
    cd "$old"

    sed -i "/^sluice-/d" Cargo.toml
    while read -r manifest; do
        dir=$(dirname "${manifest#./}")
        name=$(sed -n '0,/^name = /s/^name = "\(.*\)"/\1/p' "$manifest")
        # Cargo rejects a package without any target.
        [ ! -f "$dir/src/lib.rs" ] || echo '//! Empty.' >"$dir/src/lib.rs"
        rm -f "$dir/build.rs"
        sed -i "/^\[workspace.dependencies\]/a $name = { path = \"$root/$dir\" }" Cargo.toml
        sed -i -e "0,/^name = \"/s//name = \"released-/" \
            -e "/^\[dependencies\]/a $name = { workspace = true }" \
            -e "s|^injected-faults = .*|injected-faults = [\"$name/injected-faults\"]|" "$manifest"
    done < <(find . -mindepth 2 -name Cargo.toml)

    "${CARGO:-cargo}" check --config "$root/.ci/unoptimized.toml" --workspace --all-targets --all-features --keep-going
    echo "the examples and integration tests of $commit compile"
)

for released; do
    check "$released"
done
