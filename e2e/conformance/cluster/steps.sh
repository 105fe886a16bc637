# shellcheck shell=bash
# The steps that the conformance tests add to those of e2e/node.
: "${here:?}"

BALANCER=$HOST:7443
REPLICAS=(10.77.1.11 10.77.1.12)

start_replica() {
    daemon "replica-$1" nsenter --net="net-$1" sluice run --config "site-$1/sluice.yaml"
    await "replica $1" curl -fs --cacert site/tls/admin-ca.crt "https://${REPLICAS[$1 - 1]}:9443/readyz"
}

# Each replica has a network namespace, and runs the unedited site.
start_replicas() {
    local number
    ip link add replicas type bridge
    ip address add 10.77.1.1/24 dev replicas
    ip link set replicas up
    echo 1 >/proc/sys/net/ipv4/ip_forward
    init_site site "${REPLICAS[@]/#/--replica=}" --san="$HOST" --apiserver="https://$HOST:6443"
    for number in 1 2; do
        touch "net-$number"
        unshare --net="net-$number" true
        ip link add "replica-$number" type veth peer name eth0 netns "./net-$number"
        ip link set "replica-$number" master replicas up
        printf '%s\n' "link set lo up" "address add ${REPLICAS[number - 1]}/24 dev eth0" "link set eth0 up" "route add default via 10.77.1.1" |
            nsenter --net="net-$number" ip -batch -
        cp -R site "site-$number"
        start_replica $number
    done
    daemon haproxy haproxy -db -f site/haproxy.cfg
    await_serving "$BALANCER"
    kubectl apply -f site/pods.yaml >/dev/null
    await "the replicas in the kubernetes Service" prints "8443 +${REPLICAS[0]},${REPLICAS[1]}" kubectl get endpointslice kubernetes
}

restart_replicas() {
    local number
    # Until the batch has its first pods.
    sleep 20
    for number in 1 2; do
        pkill -f "^sluice run --config site-$number/"
        await "replica $number to stop" bash -c "! pgrep -f '^sluice run --config site-$number/'"
        start_replica $number
        # HAProxy needs two checks to see that it is back.
        sleep 5
    done
}

load_test_images() {
    on_each_node guest ctr -n k8s.io images import /opt/tools/tests.tar >/dev/null
}

# join_test_nodes WAY
join_test_nodes() {
    local address=$HOST:6443
    if [ "$1" = gateways ]; then
        address=$BALANCER
        # Neither a node nor a pod can then bypass the gateways unnoticed.
        on_each_node guest iptables -t raw -A PREROUTING -s "$HOST" -p tcp --sport 6443 -j DROP
    fi
    sed "s|$HOST:6443|$address|" admin.conf >tests.conf
    on_each_node join_node "$address"
}

run_batches() {
    "$here/../conformance/cluster/batches.py" run "$1"
}

namespaces_with_pods() {
    on_each_node started_pods | grep -oP 'Namespace:\K[^,]+' | sort -u
}

# check_cluster WAY: a batch's results count only if this passes after it.
check_cluster() {
    local user
    kubectl wait nodes "${NODE_NAMES[@]}" --for=condition=Ready --timeout="${TIMEOUT}s" >/dev/null
    [ "$1" = gateways ] || return 0
    for user in "${NODE_NAMES[@]/#/system:node:}" system:serviceaccount:kube-system:{kube-proxy,coredns} kubernetes-admin; do
        grep -qF "\"$user\"" site-?/state/audit*.log* || fail "no gateway has served $user"
    done
    ! grep panicked replica-?.log || fail "a gateway has panicked"
}
