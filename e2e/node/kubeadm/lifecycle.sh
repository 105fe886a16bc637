# shellcheck shell=bash
# What happens to a cluster while the gateway is behind its balancer: a join, an upgrade, new certificates, a reboot.

# await_audited USER: the gateway has served a request of this user.
await_audited() {
    await "a request of $1" guest "grep -qF '\"$1\"' /var/lib/sluice/audit*.log*"
}

join_worker() {
    local version join
    version=$(version_of old-kubeadm)
    on node-2 import_images "$version" kube-proxy pause
    join=$(guest kubeadm token create --print-join-command)
    on node-2 guest "$join"
    serve_from node-2
    await_service node-2 on-node node
    await_service node on-node-2 node-2
    await_pods
    assert_worker_uses_gateway
    assert_undisturbed
}

assert_worker_uses_gateway() {
    local program
    await_gateway_behind_balancer
    for program in kubelet kube-proxy; do
        await "$program to connect" prints "\"$program\"" on node-2 guest ss -Htnp state established dst "$ENDPOINT"
    done
    ! on node-2 guest ss -Htnp dst "$GUEST:6443" | grep . || fail "the worker bypasses the balancer"
    await_audited system:node:node-2
    await_audited system:serviceaccount:kube-system:kube-proxy
}

# kubeadm uses admin.conf, so it upgrades the only apiserver through the gateway in front of it.
upgrade_cluster() {
    local version gateway
    version=$(version_of kubeadm)
    record_state
    gateway=$(guest systemctl show sluice -p InvocationID)
    import_images "$version" etcd kube-{apiserver,controller-manager,scheduler,proxy}
    on node-2 import_images "$version" kube-proxy
    on_each_node install_version "$version" kubeadm
    guest kubeadm upgrade apply "$version" --config /etc/kubeadm/upgrade.yaml <<<y
    on node-2 guest kubeadm upgrade node
    on_each_node upgrade_kubelet "$version"
    await "the new kube-proxy" kubectl -n kube-system rollout status daemonset/kube-proxy --timeout=60s
    prints "\"gitVersion\": \"$version\"" kubectl get --raw /version
    await_new_workload after-upgrade
    await_pods
    assert_worker_uses_gateway
    assert_pods_use_gateway after-upgrade
    [ "$(guest systemctl show sluice -p InvocationID)" = "$gateway" ] || fail "the gateway has restarted"
    assert_unchanged ' kube-system/kube-'
}

# upgrade_kubelet VERSION
upgrade_kubelet() {
    install_version "$1" kubelet
    guest systemctl restart kubelet
    await "the new kubelet of $NODE" prints " $1$" kubectl get node "$NODE"
}

# kubeadm asks for a restart of the control plane afterwards, which is the next step.
renew_certificates() {
    record_state
    cp admin.pem old-admin.pem
    guest kubeadm certs renew all
    fetch_admin_conf
    ! cmp -s admin.pem old-admin.pem || fail "admin.conf has its old certificate"
    await_gateway_behind_balancer
    prints kubernetes-admin kubectl auth whoami
    check_live
    assert_undisturbed
}

has_rebooted() {
    local boot
    boot=$(guest cat /proc/sys/kernel/random/boot_id) && [ "$boot" != "$1" ]
}

reboot_control_plane() {
    local boot began=$SECONDS
    record_state
    boot=$(guest cat /proc/sys/kernel/random/boot_id)
    # The connection can close before the command returns.
    guest systemctl reboot || true
    guest -O exit 2>/dev/null || true
    await "the next boot" has_rebooted "$boot"
    connect_guest
    await_serving "$ENDPOINT"
    echo "the API serves $((SECONDS - began)) s after the reboot began"

    await_new_workload after-reboot
    await_service node on-node-2 node-2
    await_pods
    await "both nodes" kubectl wait nodes --all --for=condition=Ready
    assert_worker_uses_gateway
    assert_pods_use_gateway after-reboot
    # Requests have failed while the only apiserver was down, which only a wait goes past.
    await "a status without problems" guest sluice status --wait
    assert_unchanged '^node |^node-2 readiness '
}
