#!/usr/bin/env bash
# Builds target/pgo/sluice with profile-guided optimization, trained on the benchmarks.
#
# usage: pgo.sh [OPTION OF CARGO BUILD]...
set -euo pipefail
cd "$(dirname "$0")/../.."

# A benchmark that lacks a program skips itself, which would leave its code untrained.
for program in nginx haproxy h2load ss taskset python3 openssl gcc go curl jq; do
    command -v "$program" >/dev/null && continue
    echo "$program is missing: install Go, and on Debian haproxy nginx nghttp2-client iproute2 gcc openssl python3 curl jq" >&2
    exit 2
done
[ -x "$(e2e/parts/build.sh etcd | cut -f2)" ] || { echo "cannot build etcd: run make parts to see why" >&2 && exit 2; }
read -ra cargo <<<"${CARGO:-cargo}"
profdata=$(.ci/tool.sh llvm-profdata)
host=$(rustc --print host-tuple)
dir=$(realpath -m "${CARGO_TARGET_DIR:-target}/pgo")
binary=$dir/$host/release/sluice

# build FLAG OPTION...: naming the target keeps FLAG away from build scripts and macros.
build() {
    local flags
    read -ra flags <<<"${RUSTFLAGS:-}"
    [ -z "${CARGO_ENCODED_RUSTFLAGS:-}" ] || flags=("$CARGO_ENCODED_RUSTFLAGS")
    flags+=("$1")
    # In this form, a flag's path may contain spaces.
    CARGO_ENCODED_RUSTFLAGS=$(IFS=$'\x1f' && echo "${flags[*]}") \
        "${cargo[@]}" build --locked --release --bin sluice --target "$host" --target-dir "$dir" "${@:2}"
}

rm -rf "$dir/raw"
build "-Cprofile-generate=$dir/raw" "$@"
unset BASELINE ROWS_ONLY STORE_ROWS LLVM_PROFILE_FILE
# A killed process writes no profile. The group `memory` stops the gateway of `reads` gracefully.
SLUICE=$binary ROUNDS=1 SECONDS_EACH=3 PEERS=haproxy RATES=0,1000 DIRECT=0 CACHE_GROUPS="reads memory" STORE_GROUPS=writes \
    e2e/bench/run.sh gateway cache store
"$profdata" merge --output "$dir/sluice.profdata" "$dir/raw"
build "-Cprofile-use=$dir/sluice.profdata" "$@"
install "$binary" "$dir/sluice"
echo "built $dir/sluice"
