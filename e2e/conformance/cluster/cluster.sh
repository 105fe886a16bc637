#!/usr/bin/env bash
# Starts a cluster with emulated nodes, and runs the tests that have no result yet for this way.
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
    prepare_run_with_replicas
    link_parts e2e.test ginkgo agnhost
    "$suite/images.sh" "$NODE_RUN"
    enter_namespaces "$0" "$way"
fi

clean_up_at_exit
# By default, OIDC discovery sends pods to the apiserver's own address, which the node may not reach.
keys=--service-account-jwks-uri=https://kubernetes.default.svc.cluster.local/openid/v1/jwks
run_step start-control-plane $keys
if [ "$way" = gateways ]; then
    run_step start-replicas
fi
run_step boot-guests
run_step load-test-images
run_step join-test-nodes "$way"
run_step run-batches "$way"
