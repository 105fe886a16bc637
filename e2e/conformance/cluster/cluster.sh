#!/usr/bin/env bash
# Starts a cluster with an emulated node, and runs the tests that have no result yet for this way.
#
# usage: cluster.sh gateways|direct      with SLUICE, RESULTS and OUTCOMES, as suite.sh sets them
set -euo pipefail
suite=$(realpath "$(dirname "$0")")
here=$(realpath "$suite/../../node")
# shellcheck source=e2e/node/runner.sh
. "$here/runner.sh"
way=${1:?usage: cluster.sh gateways|direct}

if [ -z "${NODE_RUN:-}" ]; then
    require_host
    command -v haproxy >/dev/null || { echo "haproxy is missing: apt-get install haproxy" >&2 && exit 2; }
    prepare_run
    link_parts e2e.test ginkgo agnhost
    # A copy, so that a rebuild does not change the binary that a restart starts.
    cp "${SLUICE:?}" "$NODE_RUN/bin/sluice"
    "$suite/images.sh" "$NODE_RUN"
    enter_namespaces "$0" "$way"
fi

clean_up_at_exit
# By default, OIDC discovery sends pods to the apiserver's own address, which the node may not reach.
keys=--service-account-jwks-uri=https://kubernetes.default.svc.cluster.local/openid/v1/jwks
if [ "$way" = gateways ]; then
    run_step start-control-plane $keys --endpoint-reconciler-type=none
    run_step start-replicas
else
    run_step start-control-plane $keys
fi
run_step boot-guest
run_step load-test-images
run_step join-test-node "$way"
run_step run-batches "$way"
