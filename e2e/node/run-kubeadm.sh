#!/usr/bin/env bash
# Follows the manual with the release in target/dist, on a cluster that `kubeadm init` makes of
# emulated nodes. README.md describes the steps.
#
# usage: run-kubeadm.sh
#   DIST=DIR   the files of `make dist`        KEEP=1   leave the cluster running until interrupted
set -euo pipefail
here=$(realpath "$(dirname "$0")")
# shellcheck source=e2e/node/runner.sh
. "$here/runner.sh"

export NODES=2

if [ -z "${NODE_RUN:-}" ]; then
    require_host
    require_haproxy
    dist=$(find_dist)
    prepare_guests
    link_tools old-kubeadm kubectl
    link_parts etcd
    ln -s "$dist" "$NODE_RUN/dist"
    enter_namespaces "$0"
fi

clean_up_at_exit
# Each step needs the cluster as the one before left it.
for step in pack-images prepare-machines init-cluster install-gateway upgrade-gateway swap-backends join-worker \
    move-pods stop-gateway upgrade-cluster renew-certificates reboot-control-plane swap-back remove-sluice; do
    if [ $status != 0 ]; then
        summary+=("$(printf '%-22s not run' $step)")
    elif ! run_step $step; then
        "$here/step.sh" diagnose >"$NODE_RUN/failure-$step.log" 2>&1 || true
    fi
done
run_checks_and_exit
