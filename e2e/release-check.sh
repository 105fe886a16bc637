#!/usr/bin/env bash
# Runs the suites that the gate leaves out, and ends with one line for each.
#
# usage: release-check.sh [PART...]      default: all of them, which takes many hours
#
# Logs and results stay in target/release-check/COMMIT, so the parts can run at different times.
# The exit code is 1 if a chosen part failed, or skipped tests that this machine cannot run.
set -euo pipefail
cd "$(dirname "$0")/.."

parts=(test-long test-node test-cluster test-kubeadm faults soak requests search storms robustness conformance replicated test-control test-observe rollout test-tikv)
[ $# -gt 0 ] || set -- "${parts[@]}"
for part; do
    [[ " ${parts[*]} " == *" $part "* ]] || { echo "unknown part '$part': use ${parts[*]}" >&2 && exit 2; }
done

out=target/release-check/$(git describe --always --dirty --abbrev=12)
mkdir -p "$out"
export SLUICE_EXPECT_PARTS=1 SLUICE_EXPECT_TOOLS=1

status=0
for part; do
    echo "==> $part"
    rm -f "$out/$part.result"
    began=$SECONDS result=passed
    case $part in
    conformance) arguments=(conformance INIT=1) ;;
    replicated) arguments=(conformance REPLICATED=1 COMPONENTS=gateway) ;;
    requests | search | storms) arguments=(bench "PART=$part") ;;
    *) arguments=("$part") ;;
    esac
    # The part's own make must not inherit the selection, which is also a variable of `conformance`.
    if ! "${MAKE:-make}" --no-print-directory PART= "${arguments[@]}" 2>&1 | tee "$out/$part.log"; then
        result=FAILED status=1
    elif grep -qE '^skipping |SKIPPED' "$out/$part.log"; then
        result=INCOMPLETE status=1
    fi
    printf '%-10s %6d s  %s\n' $result $((SECONDS - began)) "$out/$part.log" >"$out/$part.result"
done

echo
for part in "${parts[@]}"; do
    printf '%-13s %s\n' "$part" "$(cat "$out/$part.result" 2>/dev/null || echo 'not run')"
done
exit $status
