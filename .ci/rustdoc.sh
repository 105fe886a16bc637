#!/usr/bin/env bash
# rustdoc for its warnings only. In a shared output directory, every crate would rebuild the search
# index of all crates, which takes most of the time.
set -euo pipefail
output=$(mktemp -d)
trap 'rm -rf "$output"' EXIT
args=() previous=
for arg; do
    if [ "$previous" = -o ]; then args+=("$output"); else args+=("$arg"); fi
    previous=$arg
done
rustdoc "${args[@]}"
