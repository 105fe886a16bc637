#!/usr/bin/env bash
# Checks a cluster of two emulated nodes that use two gateways. README.md describes the checks.
#
# usage: run-cluster.sh [CHECK...]      default: all
#   SLUICE=PATH   the binary to test        KEEP=1   leave the cluster running until interrupted
set -euo pipefail
here=$(realpath "$(dirname "$0")")
# shellcheck source=e2e/node/runner.sh
. "$here/runner.sh"

checks=(across-nodes drain stay-ready no-fence fence power-off)
[ $# -gt 0 ] || set -- "${checks[@]}"
require_known "${checks[*]}" "$@"
# Kubernetes' default, because the checks wait for a node to count as silent.
export NODES=2 NODE_GRACE=${NODE_GRACE:-50s}

if [ -z "${NODE_RUN:-}" ]; then
    require_host
    prepare_run_with_replicas
    enter_namespaces "$0" "$@"
fi

clean_up_at_exit
for step in start-control-plane start-replicas boot-guests "join-test-nodes gateways"; do
    # shellcheck disable=SC2086 # a step and its argument
    run_step $step || break
done
run_checks_and_exit "$@"
