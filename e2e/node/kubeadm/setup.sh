# shellcheck shell=bash
# A cluster without Sluice, as its owner would have it: `kubeadm init` behind an HAProxy, and a workload.
: "${here:?}"

# shellcheck disable=SC2034 # the steps use it
ENDPOINT=$HOST:6443

prepare_machines() {
    create_network
    # The guests' default route then carries their pods' traffic, also after a reboot.
    echo 1 >/proc/sys/net/ipv4/ip_forward
    cp "$here/kubeadm/haproxy.cfg" .
    daemon haproxy haproxy -W -db -f haproxy.cfg -p haproxy.pid
    # The control plane barely fits into an emulated guest. Precise timers, the kernel's accounting
    # and hardening, and Go's garbage collector all take CPU time that it needs.
    KERNEL_OPTIONS="highres=off init_on_alloc=0 psi=0 audit=0 apparmor=0 systemd.setenv=GOGC=400" GUEST_CPUS=2 boot_guests
    on_each_node install_kubernetes
}

# What Kubernetes' packages and installation guide leave on a machine.
install_kubernetes() {
    mount_tools_in_containers
    install_version "$(version_of old-kubeadm)" kubeadm kubelet
    guest bash -e <<END
        ln -s /opt/tools/kubectl /usr/local/bin/
        echo '$GUEST $NODE' >>/etc/hosts
        echo '/dev/vdb /opt/tools ext4 ro' >>/etc/fstab
        printf '%s\n' overlay br_netfilter >/etc/modules-load.d/kubernetes.conf
        echo net.ipv4.ip_forward=1 >/etc/sysctl.d/kubernetes.conf
        systemctl --quiet add-wants multi-user.target containerd.service kubelet.service
END
}

init_cluster() {
    local version
    version=$(version_of old-kubeadm)
    import_images "$version" etcd kube-{apiserver,controller-manager,scheduler,proxy} pause
    tar -C "$here" -c kubeadm/{init.yaml,upgrade.yaml,patches} | guest tar -xC /etc
    guest "sed -i 's|@VERSION@|$version|; s|@NODE_GRACE@|${NODE_GRACE:-50s}|' /etc/kubeadm/init.yaml"
    guest kubeadm init --config /etc/kubeadm/init.yaml --skip-token-print
    guest cat /etc/kubernetes/pki/ca.crt >ca.crt
    fetch_admin_conf
    apply "$here/addons.yaml"
    serve_from node
    await_service node on-node node
    await_pods
    daemon monitor "$here/step.sh" monitor
}

# The monitor's curl needs the credential as a file, and can read it at any moment.
fetch_admin_conf() {
    guest cat /etc/kubernetes/admin.conf >admin.conf
    kubectl config view --raw -o json |
        jq -j '.users[0].user | ."client-certificate-data", ."client-key-data" | @base64d' >admin.pem.new
    mv admin.pem.new admin.pem
}

# apply FILE: without the OpenAPI documents, which the apiserver is slow to build.
apply() {
    await "the objects of $1" kubectl apply --server-side --validate=false -f "$1"
}

# serve_from NODE [NAME]: a Deployment and a Service, whose one pod serves the name of that node.
serve_from() {
    local name=${2:-on-$1}
    cat >workload.yaml <<END
apiVersion: apps/v1
kind: Deployment
metadata: { name: $name }
spec:
  selector:
    matchLabels: { app: $name }
  template:
    metadata:
      labels: { app: $name }
    spec:
      nodeSelector: { kubernetes.io/hostname: $1 }
      containers:
      - name: web
        image: localhost/pause:1
        command: [/busybox, sh, -c, 'trap exit TERM; echo $1 >/dev/shm/index.html; /busybox httpd -f -p 8080 -h /dev/shm & wait']
---
apiVersion: v1
kind: Service
metadata: { name: $name }
spec:
  selector: { app: $name }
  ports: [{ port: 8080 }]
END
    apply workload.yaml
    await "the pod of $name" kubectl rollout status "deployment/$name" --timeout=60s
}

# await_service CALLER SERVICE NODE: the pod on the node CALLER reaches the Service, whose pod is on NODE.
await_service() {
    await "a response from $2 on $1" prints "^$3$" kubectl exec "deployment/on-$1" -- \
        /busybox timeout 30 /busybox wget -qO- "http://$2.default.svc.cluster.local.:8080"
}

# await_new_workload NAME: the controllers, the scheduler, and the worker's kubelet and kube-proxy all still work.
await_new_workload() {
    serve_from node-2 "$1"
    await_service node-2 "$1" node-2
}

pods_are_ready() {
    local pods
    pods=$(kubectl get pods -A --no-headers --field-selector=status.phase!=Succeeded,status.phase!=Failed) &&
        ! grep -vE ' 1/1 +Running ' <<<"$pods"
}

await_pods() {
    await "all pods to be ready" pods_are_ready
}
