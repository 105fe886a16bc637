# shellcheck shell=bash
# The setup steps. The control plane and one gateway run natively; only the guests run kubelets.
: "${here:?}"

create_network() {
    ip link set lo up
    # Without an address of its own, a bridge changes it when a port is added.
    ip link add nodes address 52:54:00:77:00:01 type bridge
    ip address add "$HOST/24" dev nodes
    ip link set nodes up
}

# start_control_plane [APISERVER FLAG...]
start_control_plane() {
    local name pki=$PWD/pki
    create_network
    # kubeadm needs a default route. Services are behind this one.
    ip route add default via "$GUEST"

    sed "s|@RUN@|$PWD|; s|@VERSION@|$(kubeadm version -o short | grep -oE '^v[0-9.]+')|" "$here/kubeadm.yaml" >kubeadm.yaml
    phase() { kubeadm init phase "$@" --config kubeadm.yaml >>kubeadm.log 2>&1 || fail "kubeadm $*: $(tail -n 5 kubeadm.log)"; }
    phase certs all
    for name in super-admin admin controller-manager scheduler; do
        phase kubeconfig $name --kubeconfig-dir "$PWD"
    done

    daemon etcd etcd --data-dir=etcd --unsafe-no-fsync --log-level=warn --watch-progress-notify-interval=5s
    daemon kube-apiserver kube-apiserver --advertise-address="$HOST" --etcd-servers=http://127.0.0.1:2379 \
        --service-cluster-ip-range=10.96.0.0/16 --allow-privileged \
        --authorization-mode=Node,RBAC --enable-admission-plugins=NodeRestriction --enable-bootstrap-token-auth \
        --tls-cert-file="$pki/apiserver.crt" --tls-private-key-file="$pki/apiserver.key" --client-ca-file="$pki/ca.crt" \
        --service-account-issuer=https://kubernetes.default.svc.cluster.local \
        --service-account-key-file="$pki/sa.pub" --service-account-signing-key-file="$pki/sa.key" \
        --kubelet-preferred-address-types=InternalIP \
        --kubelet-client-certificate="$pki/apiserver-kubelet-client.crt" --kubelet-client-key="$pki/apiserver-kubelet-client.key" \
        --proxy-client-cert-file="$pki/front-proxy-client.crt" --proxy-client-key-file="$pki/front-proxy-client.key" \
        --requestheader-client-ca-file="$pki/front-proxy-ca.crt" --requestheader-allowed-names=front-proxy-client \
        --requestheader-username-headers=X-Remote-User --requestheader-group-headers=X-Remote-Group \
        --requestheader-extra-headers-prefix=X-Remote-Extra- "$@"
    await "the apiserver" kubectl --kubeconfig super-admin.conf get --raw /readyz
    kubectl --kubeconfig super-admin.conf create clusterrolebinding kubeadm:cluster-admins \
        --clusterrole=cluster-admin --group=kubeadm:cluster-admins >/dev/null

    # An emulated node can miss heartbeats for minutes.
    daemon kube-controller-manager kube-controller-manager --kubeconfig=controller-manager.conf --leader-elect=false \
        --secure-port=0 --node-monitor-grace-period="${NODE_GRACE:-10m}" --controllers='*,bootstrapsigner' --use-service-account-credentials \
        --service-account-private-key-file="$pki/sa.key" --root-ca-file="$pki/ca.crt" --flex-volume-plugin-dir="$PWD/flex" \
        --cluster-signing-cert-file="$pki/ca.crt" --cluster-signing-key-file="$pki/ca.key"
    daemon kube-scheduler kube-scheduler --kubeconfig=scheduler.conf --leader-elect=false --secure-port=0
    phase upload-config all --kubeconfig admin.conf
    phase bootstrap-token --kubeconfig admin.conf
}

unpack_release() {
    mkdir -p release
    tar -xzf dist/sluice-*-linux-*.tar.gz -C release --strip-components=1
    ln -sf "$PWD/release/sluice" bin/
}

# The gateway through which the node joins, and which it keeps using.
start_gateway() {
    unpack_release
    init_site site
    cp -R site site-of-host
    daemon sluice sluice run --config site-of-host/sluice.yaml
    await_serving "$HOST:8443"
}

boot_guests() {
    # The programs come on a disk, because unpacking them from images is slow under emulation.
    mkdir -p tools pause
    cp -L bin/{kubeadm,kubelet,kube-proxy,kubectl,coredns} tools/
    cp guest/busybox pause/
    "$here/../image.sh" pack pause localhost/pause:1 tools/pause.tar --config.user=65535 \
        --config.entrypoint={/busybox,sh,-c,'trap exit TERM; /busybox sleep 365d & wait'}
    mkfs.ext4 -q -O ^has_journal -d tools tools.img 2G >/dev/null
    on_each_node start_guest
    on_each_node configure_guest
    on_each_node route_pods
}

start_guest() {
    qemu-img create -q -f qcow2 -b "$(realpath guest/root.img)" -F raw "$NODE.qcow2"
    ip tuntap add "tap-$NODE" mode tap
    ip link set "tap-$NODE" master nodes up

    local kernel_options="console=ttyS0 quiet net.ifnames=0 mitigations=off"
    # Emulation looks like a stalled CPU and a broken clock.
    kernel_options+=" nosoftlockup no_timer_check tsc=reliable systemd.default_timeout_start_sec=$TIMEOUT"
    # QEMU translates a program again for each address at which it is loaded.
    kernel_options+=" norandmaps"
    # The guests share one image, so these override its name and address.
    kernel_options+=" systemd.hostname=$NODE ip=$GUEST::$HOST:255.255.255.0::eth0:off systemd.wants=systemd-network-generator.service"
    kernel_options+=" ${KERNEL_OPTIONS:-}"
    daemon "qemu-$NODE" qemu-system-x86_64 -nodefaults -machine q35,accel=tcg -cpu Nehalem -smp "${GUEST_CPUS:-1}" -m 4G \
        -kernel guest/vmlinuz -initrd guest/initrd -append "$kernel_options" -display none -serial "file:console-$NODE.log" \
        -drive "if=virtio,file=$NODE.qcow2,cache=unsafe" -drive if=virtio,file=tools.img,format=raw,readonly=on \
        -netdev "tap,id=eth0,ifname=tap-$NODE,script=no,downscript=no" -device "virtio-net-pci,netdev=eth0,mac=52:54:00:77:00:0${GUEST##*.}" \
        -device virtio-rng-pci -pidfile "$NODE.pid"
}

connect_guest() {
    await "the sshd of $NODE" guest true
    # One shared connection spares every later command the handshake.
    guest -MNf >>ssh.log 2>&1
}

configure_guest() {
    connect_guest
    tar -C "$here/rootfs" -c etc | guest tar -xC / --no-same-owner --no-overwrite-dir
    guest sed -i "s,@POD_RANGE@,$POD_RANGE," /etc/cni/net.d/pods.conflist
    guest bash -e <<<'
        mkdir -p /opt/tools /etc/kubernetes/manifests
        mount -o ro /dev/vdb /opt/tools
        ln -s /opt/tools/kubeadm /opt/tools/kubelet /usr/local/bin/
        modprobe -a overlay br_netfilter
        sysctl -q net.ipv4.ip_forward=1
        systemctl daemon-reload
        systemctl start containerd
        ctr -n k8s.io images import /opt/tools/pause.tar'
}

route_pods() {
    local other route=(ip route add "$POD_RANGE" via "$GUEST")
    "${route[@]}"
    for other in "${NODE_NAMES[@]}"; do
        [ "$other" = "$NODE" ] || on "$other" guest "${route[@]}"
    done
}

load_archive() {
    guest 'mkdir -p release && tar -xzC release --strip-components=1' <"$(echo dist/sluice-*-linux-*.tar.gz)"
}

# As docs/deployment.md says for a node without a registry.
load_release() {
    load_archive
    guest 'ctr -n k8s.io images import -' <"$(echo dist/sluice-*.oci.tar)"
}

# join_node [ADDRESS]: through the gateway by default.
join_node() {
    local address=${1:-$HOST:8443}
    local server=https://$address token ca_hash
    # A kubelet gets its server from cluster-info, which would name a controlPlaneEndpoint.
    kubectl -n kube-public get configmap cluster-info -o json | sed "s|https://$HOST:6443|$server|" | kubectl replace -f - >/dev/null
    kubectl apply -f "$here/addons.yaml" >/dev/null
    token=$(kubeadm token create --kubeconfig admin.conf)
    ca_hash=$(openssl x509 -in pki/ca.crt -pubkey -noout | openssl pkey -pubin -outform der | sha256sum | cut -c-64)
    guest kubeadm join "$address" --token "$token" --discovery-token-ca-cert-hash "sha256:$ca_hash" \
        --skip-phases=preflight --cri-socket unix:///run/containerd/containerd.sock >>kubeadm.log 2>&1 ||
        fail "kubeadm join: $(tail -n 20 kubeadm.log)"

    token=$(kubectl -n kube-system create token kube-proxy --duration=24h)
    kubectl config view --raw -o json |
        jq --arg server "$server" --arg token "$token" '.clusters[0].cluster.server = $server | .users[0].user = {token: $token}' |
        guest 'cat >/etc/kubernetes/kube-proxy.conf && systemctl start kube-proxy'
    # The chart's default selects control-plane nodes.
    await "the node" kubectl label node "$NODE" node-role.kubernetes.io/control-plane=
    kubectl -n kube-system rollout status deployment/coredns --timeout="${TIMEOUT}s" >/dev/null
}
