#!/usr/bin/env bash
# Prints the path of a released commit's binary, which is built from git history on first use.
#
# usage: released.sh COMMIT
#   SLUICE_RELEASED   a binary to use instead
set -euo pipefail
commit=${1:?usage: released.sh COMMIT}
if [ -n "${SLUICE_RELEASED:-}" ]; then
    [ -x "$SLUICE_RELEASED" ] || { echo "SLUICE_RELEASED: $SLUICE_RELEASED is not a program" >&2 && exit 1; }
    exec realpath "$SLUICE_RELEASED"
fi
cd "$(dirname "$0")/.."
cache=${SLUICE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/sluice}/released
binary=$cache/sluice-$commit

if [ ! -x "$binary" ]; then
    git cat-file -e "$commit^{commit}" 2>/dev/null || {
        echo "commit $commit is not in this clone: run git fetch --unshallow" >&2
        exit 1
    }
    mkdir -p "$cache"
    source=$(mktemp -d "$cache/build.XXXXXX")
    trap 'rm -rf "$source"' EXIT
    git archive "$commit" | tar -xm -C "$source"
    (cd "$source" && CARGO_PROFILE_DEV_DEBUG=false "${CARGO:-cargo}" build --locked --bin sluice --target-dir target) >&2
    mv "$source/target/debug/sluice" "$binary"
fi
realpath "$binary"
