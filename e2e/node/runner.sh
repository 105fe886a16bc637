# shellcheck shell=bash
# Prepares a run's directory and namespaces, and runs its steps.
: "${here:?}"

require_host() {
    local program
    [ "$(id -u)" = 0 ] || { echo "the node needs root, for debootstrap and a network namespace" >&2 && exit 2; }
    for program in qemu-system-x86_64 qemu-img debootstrap mkfs.ext4 ip ssh curl jq openssl; do
        command -v "$program" >/dev/null && continue
        echo "$program is missing: apt-get install qemu-system-x86 qemu-utils debootstrap e2fsprogs iproute2 openssh-client curl jq openssl" >&2
        exit 2
    done
}

require_haproxy() {
    command -v haproxy >/dev/null || { echo "haproxy is missing: apt-get install haproxy" >&2 && exit 2; }
}

# Prints the directory of the release.
find_dist() {
    local dist
    dist=$(realpath -m "${DIST:-$here/../../target/dist}")
    (cd "$dist" && sha256sum --quiet --check SHA256SUMS >&2) || { echo "no complete release in $dist: run make dist" >&2 && exit 2; }
    echo "$dist"
}

# require_known NAMES CHECK...
require_known() {
    local check
    for check in "${@:2}"; do
        [[ " $1 " == *" $check "* ]] || { echo "unknown check '$check': use $1" >&2 && exit 2; }
    done
}

link_parts() {
    local part path
    for part; do
        path=$("$here/../parts/build.sh" "$part" | cut -f2)
        [ -x "$path" ] || { echo "cannot build $part: install Go" >&2 && exit 2; }
        ln -s "$path" "$NODE_RUN/bin/"
    done
}

link_tools() {
    local tool path
    for tool; do
        path=$(SLUICE_EXPECT_TOOLS=1 "$here/../../.ci/tool.sh" "$tool")
        ln -s "$path" "$NODE_RUN/bin/$tool"
    done
}

prepare_guests() {
    local path
    NODE_RUN=$(mktemp -d "${TMPDIR:-/tmp}/sluice-node.XXXXXX")
    export NODE_RUN
    mkdir "$NODE_RUN/bin"
    link_tools kubeadm kubelet kube-proxy coredns umoci
    path=$("$here/build-guest.sh")
    ln -s "$path" "$NODE_RUN/guest"
}

# For a control plane that runs outside the guests.
prepare_run() {
    prepare_guests
    link_tools helm
    link_parts etcd kube-apiserver kube-controller-manager kube-scheduler kubectl
}

# For two gateways of $SLUICE behind HAProxy.
prepare_run_with_replicas() {
    require_haproxy
    [ -x "${SLUICE:-}" ] || { echo "SLUICE must name the binary to test, not '${SLUICE:-}'" >&2 && exit 2; }
    prepare_run
    # A copy, so that a rebuild does not change the binary that a restart starts.
    cp "$SLUICE" "$NODE_RUN/bin/sluice"
}

# With its own process namespace, nothing that the command starts can outlive it.
enter_namespaces() {
    exec unshare --net --pid --fork --kill-child --mount-proc "$@"
}

clean_up_at_exit() {
    trap 'rm -rf "$NODE_RUN"/{*.qcow2,*.img,etcd,images,tools,release}; echo "logs: $NODE_RUN"' EXIT
    trap 'exit 130' INT TERM
}

summary=()
status=0
# run_step NAME [ARGUMENT...]
run_step() {
    local began=$SECONDS result=passed
    echo "==> $1"
    "$here/step.sh" "$@" </dev/null 2>&1 | tee "$NODE_RUN/step-$1.log" || result=FAILED status=1
    summary+=("$(printf '%-22s %-7s %5d s' "$1" $result $((SECONDS - began)))")
    [ $result = passed ]
}

# run_checks_and_exit CHECK...: they run only if the setup has passed.
run_checks_and_exit() {
    local check
    if [ $status = 0 ]; then
        for check; do
            run_step "$check" || "$here/step.sh" diagnose >"$NODE_RUN/failure-$check.log" 2>&1 || true
        done
    else
        for check; do summary+=("$(printf '%-22s not run' "$check")"); done
    fi
    printf '%s\n' "" "${summary[@]}"

    if [ -n "${KEEP:-}" ]; then
        echo "To run a step again: NODES=$NODES NODE_RUN=$NODE_RUN nsenter -a -w -t PID $here/step.sh NAME, with the PID of this run's QEMU"
        sleep infinity &
        wait
    fi
    exit $status
}
