#!/usr/bin/env bash
# Runs the release in target/dist on a node: an emulated Debian guest with systemd, containerd and a
# kubelet. README.md describes the setup and the checks.
#
# usage: run.sh [CHECK...]      default: all
#   DIST=DIR   the files of `make dist`        KEEP=1   leave the cluster running until interrupted
set -euo pipefail
here=$(realpath "$(dirname "$0")")

checks=(kubelet-joins units stop-after-upgrade crash-after-upgrade upgrade-by-hand socket-restart static-pod
    helm-default host-path labelled-pod typo-in-rules state-claim publish-default)
[ $# -gt 0 ] || set -- "${checks[@]}"
for check; do
    [[ " ${checks[*]} " == *" $check "* ]] || { echo "unknown check '$check': use ${checks[*]}" >&2 && exit 2; }
done

# Everything that downloads comes first, because the namespace has no way out.
if [ -z "${NODE_RUN:-}" ]; then
    [ "$(id -u)" = 0 ] || { echo "the node needs root, for debootstrap and a network namespace" >&2 && exit 2; }
    for program in qemu-system-x86_64 qemu-img debootstrap mkfs.ext4 ip ssh curl jq openssl; do
        command -v "$program" >/dev/null && continue
        echo "$program is missing: apt-get install qemu-system-x86 qemu-utils debootstrap e2fsprogs iproute2 openssh-client curl jq openssl" >&2
        exit 2
    done
    dist=$(realpath -m "${DIST:-$here/../../target/dist}")
    (cd "$dist" && sha256sum --quiet --check SHA256SUMS) || { echo "no complete release in $dist: run make dist" >&2 && exit 2; }

    NODE_RUN=$(mktemp -d "${TMPDIR:-/tmp}/sluice-node.XXXXXX")
    export NODE_RUN
    mkdir "$NODE_RUN/bin"
    ln -s "$dist" "$NODE_RUN/dist"
    for tool in helm kubeadm kubelet kube-proxy coredns umoci; do
        path=$(SLUICE_EXPECT_TOOLS=1 "$here/../../.ci/tool.sh" $tool)
        ln -s "$path" "$NODE_RUN/bin/"
    done
    for part in etcd kube-apiserver kube-controller-manager kube-scheduler kubectl; do
        path=$("$here/../parts/build.sh" $part | cut -f2)
        [ -x "$path" ] || { echo "cannot build $part: install Go" >&2 && exit 2; }
        ln -s "$path" "$NODE_RUN/bin/"
    done
    path=$("$here/build-guest.sh")
    ln -s "$path" "$NODE_RUN/guest"
    # With its own process namespace, nothing that it starts can outlive it.
    exec unshare --net --pid --fork --kill-child --mount-proc "$0" "$@"
fi

trap 'rm -rf "$NODE_RUN"/{*.qcow2,*.img,etcd,tools,release}; echo "logs: $NODE_RUN"' EXIT
trap 'exit 130' INT TERM

summary=()
status=0
run_step() {
    local began=$SECONDS result=passed
    echo "==> $1"
    "$here/step.sh" "$1" </dev/null 2>&1 | tee "$NODE_RUN/step-$1.log" || result=FAILED status=1
    summary+=("$(printf '%-22s %-7s %5d s' "$1" $result $((SECONDS - began)))")
    [ $result = passed ]
}

for step in start-control-plane start-gateway boot-guest load-release join-node; do
    run_step $step || break
done
if [ $status = 0 ]; then
    for check; do
        run_step "$check" || "$here/step.sh" diagnose >"$NODE_RUN/failure-$check.log" 2>&1 || true
    done
else
    for check; do summary+=("$(printf '%-22s not run' "$check")"); done
fi
printf '%s\n' "" "${summary[@]}"

if [ -n "${KEEP:-}" ]; then
    echo "To run a step again: NODE_RUN=$NODE_RUN nsenter -a -w -t PID $here/step.sh NAME, with the PID of this etcd"
    sleep infinity &
    wait
fi
exit $status
