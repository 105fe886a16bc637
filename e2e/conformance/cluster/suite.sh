#!/usr/bin/env bash
# Kubernetes' conformance tests on a cluster whose nodes, pods and test client all use two gateways.
# Those that fail run again on a cluster without gateways. README.md has the setup and the options.
set -uo pipefail
# shellcheck source=e2e/conformance/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"
: "${SLUICE:?run by run.sh}" "${OUT:?}" "${SUMMARY:?}"

[[ ${NODES:-1} == [12] ]] || { say "NODES must be 1 or 2, not $NODES" && exit 2; }

export RESULTS=$OUT/cluster
mkdir -p "$RESULTS"
OUTCOMES=$(realpath "${OUTCOMES:-$RESULTS/outcomes.tsv}") || exit 2
export OUTCOMES
for way in gateways direct; do
    has_pending=$("$HERE/cluster/batches.py" has-pending $way) || exit 2
    [ "$has_pending" = yes ] || continue
    "$HERE/cluster/cluster.sh" $way || { skip cluster "the cluster did not start, or ended" && exit 2; }
done
"$HERE/cluster/batches.py" report
