#!/usr/bin/env bash
# Runs the release in target/dist on a node: an emulated Debian guest with systemd, containerd and a
# kubelet. README.md describes the setup and the checks.
#
# usage: run.sh [CHECK...]      default: all
#   DIST=DIR   the files of `make dist`        KEEP=1   leave the cluster running until interrupted
set -euo pipefail
here=$(realpath "$(dirname "$0")")
# shellcheck source=e2e/node/runner.sh
. "$here/runner.sh"

checks=(kubelet-joins units stop-after-upgrade crash-after-upgrade upgrade-by-hand socket-restart static-pod
    helm-default host-path labelled-pod typo-in-rules state-claim publish-default)
[ $# -gt 0 ] || set -- "${checks[@]}"
require_known "${checks[*]}" "$@"
export NODES=1

# Everything that downloads comes first, because the namespace has no way out.
if [ -z "${NODE_RUN:-}" ]; then
    require_host
    dist=$(find_dist)
    prepare_run
    ln -s "$dist" "$NODE_RUN/dist"
    enter_namespaces "$0" "$@"
fi

clean_up_at_exit
for step in start-control-plane start-gateway boot-guests load-release join-node; do
    run_step $step || break
done
run_checks_and_exit "$@"
