#!/usr/bin/env bash
# Runs one setup step or check, inside the namespaces that run.sh made.
#
# usage: step.sh NAME
set -euo pipefail
here=$(realpath "$(dirname "$0")")
cd "${NODE_RUN:?run this through run.sh}"

# shellcheck source=e2e/node/lib.sh
. "$here/lib.sh"
# shellcheck source=e2e/node/setup.sh
. "$here/setup.sh"
# shellcheck source=e2e/node/checks/host.sh
. "$here/checks/host.sh"
# shellcheck source=e2e/node/checks/chart.sh
. "$here/checks/chart.sh"
# shellcheck source=e2e/node/checks/two-nodes.sh
. "$here/checks/two-nodes.sh"
# shellcheck source=e2e/node/kubeadm/images.sh
. "$here/kubeadm/images.sh"
# shellcheck source=e2e/node/kubeadm/setup.sh
. "$here/kubeadm/setup.sh"
# shellcheck source=e2e/node/kubeadm/monitor.sh
. "$here/kubeadm/monitor.sh"
# shellcheck source=e2e/node/kubeadm/manual.sh
. "$here/kubeadm/manual.sh"
# shellcheck source=e2e/node/kubeadm/lifecycle.sh
. "$here/kubeadm/lifecycle.sh"
# shellcheck source=e2e/node/kubeadm/fallback.sh
. "$here/kubeadm/fallback.sh"
# shellcheck source=e2e/conformance/cluster/steps.sh
. "$here/../conformance/cluster/steps.sh"

# Only run.sh's namespace has no other interface.
! ip -o link | grep -vE '^[0-9]+: (lo|nodes|tap-node(-2)?|replicas|replica-[12]@[a-z0-9]+|[a-z0-9_]+@NONE):' >/dev/null || fail "this is not the network namespace of run.sh"
"${1//-/_}" "${@:2}"
