#!/usr/bin/env bash
# Runs the tests of the default members with plain cargo, and ends with their counts. Without a
# filter, the doc tests follow once the others have passed.
#
# usage: cargo-test.sh [FILTER]...
#   TEST_THREADS   concurrent tests (default: three per core, and at most 16)
set -euo pipefail
cd "$(dirname "$0")/.."
command -v curl >/dev/null || { echo "the README's walk needs curl; install it" >&2 && exit 1; }

# Most tests wait on timers or sockets.
threads=$((3 * $(getconf _NPROCESSORS_ONLN)))
export RUST_TEST_THREADS=${TEST_THREADS:-${RUST_TEST_THREADS:-$((threads < 16 ? threads : 16))}}

log=$(mktemp)
trap 'rm -f "$log"' EXIT
status=0
"${CARGO:-cargo}" test --locked --tests --no-fail-fast -- --format terse "$@" | tee "$log" || status=$?

read -r passed failed < <(awk '/^test result: / { p += $4; f += $6 } END { print p + 0, f + 0 }' "$log")
problem=
if [ "$status" != 0 ] && [ "$failed" = 0 ]; then
    problem=', but a test program did not build or finish'
elif [ $((passed + failed)) = 0 ]; then
    problem=', because no test matches' status=1
elif [ "$status" = 0 ] && [ $# = 0 ] && ! "${CARGO:-cargo}" test --locked --doc --quiet; then
    problem=', but a doc test failed' status=1
fi
echo "$passed passed, $failed failed$problem; make test-e2e runs the rest, against real Kubernetes programs"
exit "$status"
