#!/usr/bin/env bash
# Compares the libraries' public items with those of released commits, using cargo-semver-checks.
# Fails on any finding that accepted.txt does not list.
#
# usage: check.sh COMMIT...
#   CURRENT   a commit to check instead of the working tree, except for missing items
set -euo pipefail
cd "$(dirname "$0")/../.."
: "${1:?usage: check.sh COMMIT...}"
root=$PWD
tool=$(.ci/tool.sh cargo-semver-checks)
CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-target}")
export CARGO_TARGET_DIR
# Each compiler has its own format.
apis=$root/target/semver/$(rustc --version | cut -d' ' -f2)

# describe MANIFEST DIRECTORY: writes one JSON file for each library.
describe() {
    rm -rf "$CARGO_TARGET_DIR"/doc/*.json "$2" "$2.new"
    RUSTDOC=$root/e2e/semver/rustdoc.sh "${CARGO:-cargo}" doc --manifest-path "$1" --config .ci/unoptimized.toml \
        --workspace --lib --no-deps
    mkdir -p "$2.new"
    mv "$CARGO_TARGET_DIR"/doc/*.json "$2.new"
    mv "$2.new" "$2"
}

describe_commit() {
    local source=$root/target/semver/source
    [ ! -d "$apis/$1" ] || return 0
    rm -rf "$source"
    mkdir -p "$source"
    git archive "$1" | tar -xm -C "$source"
    # It shares today's compiled dependencies, and must not replace today's compiled crates.
    cp Cargo.lock "$source"
    sed -i 's/^version = .*/version = "0.0.0"/' "$source/Cargo.toml"
    describe "$source/Cargo.toml" "$apis/$1"
}

# findings OLD NEW: prints "CRATE LINT ITEM" for each break between two JSON files.
findings() {
    local output status=0
    output=$("$tool" semver-checks --color never --release-type minor --baseline-rustdoc "$1" --current-rustdoc "$2" 2>&1) || status=$?
    [ $status != 0 ] || return 0
    # 100 means that it has findings.
    [ $status = 100 ] && awk -v crate="$(basename "$1" .json)" '
        /^--- / { lint = $2 == "failure" ? substr($3, 1, length($3) - 1) : "" }
        /^$/ { is_item = 0 }
        is_item && lint { $1 = $1; print crate, lint, $0; found = 1 }
        /^Failed in:/ { is_item = 1 }
        END { exit !found }' <<<"$output" && return
    echo "$output" >&2
    return 1
}

# A comparison takes seconds, and most crates do not change between runs.
cached_findings() {
    local kept
    kept=$apis/$({ echo "$tool" && cat "$1" "$2"; } | sha256sum | cut -c1-32).findings
    if [ ! -e "$kept" ]; then
        findings "$1" "$2" >"$kept.new"
        mv "$kept.new" "$kept"
    fi
    cat "$kept"
}

# The tool does not follow re-exports from other crates, so the compiler decides whether an item is gone.
MISSING='^[a-z0-9_]+ (enum|function|module|struct|trait)_missing [a-z]+ ([A-Za-z0-9_:]+),.*'

# import_missing FINDINGS
import_missing() {
    local externs
    mapfile -t externs < <("${CARGO:-cargo}" check --quiet --config .ci/unoptimized.toml --workspace --lib --message-format json |
        jq -r 'select(.reason == "compiler-artifact" and (.target.name | startswith("sluice_"))) | "--extern=\(.target.name)=\(.filenames[0])"')
    wait $! || return
    sed -nE "s/$MISSING/\2/p" "$1" | cat - e2e/semver/moved-constants.txt | sed 's/.*/use & as _;/' |
        rustc - --edition 2024 --crate-type lib --emit metadata --out-dir "$apis" -A warnings \
            -L "dependency=$CARGO_TARGET_DIR/debug/deps" "${externs[@]}"
}

current=working-tree
if [ -n "${CURRENT:-}" ]; then
    current=$(git rev-parse --verify "$CURRENT^{commit}")
    describe_commit "$current"
else
    describe Cargo.toml "$apis/$current"
fi

result=0
for released; do
    commit=$(git rev-parse --verify "$released^{commit}")
    describe_commit "$commit"
    for old in "$apis/$commit"/*.json; do
        cached_findings "$old" "$apis/$current/$(basename "$old")"
    done >"$apis/$commit.txt"
    status=0
    grep -vE -e "$MISSING" -f <(grep '^[^#]' e2e/semver/accepted.txt) "$apis/$commit.txt" || status=$?
    if import_missing "$apis/$commit.txt" && [ $status = 1 ]; then
        echo "cargo-semver-checks finds no new break of $released"
    else
        echo "the findings above break programs of $released: repair them, or explain in e2e/semver/accepted.txt why they need no repair" >&2
        result=1
    fi
done
exit $result
