# shellcheck shell=bash
# Two nodes behind two gateways. Only the container runtimes are trusted to say where a pod runs.
: "${here:?}"

# kubectl through the gateways, in the check's namespace.
client() {
    via "$BALANCER" -n "$namespace" "$@"
}

# Removes what an earlier check has left, directly, because guards protect some of it.
begin_check() {
    reconnect
    kubectl uncordon node node-2 >/dev/null
    kubectl delete namespaces -l check --timeout="${TIMEOUT}s" >/dev/null
    namespace=check-$(date +%s)
    client create namespace "$namespace" >/dev/null
    client label namespace "$namespace" check=true >/dev/null
}

# start_workload KIND NAME NODE [CRITICAL]: one pod, which serves the name of its node. It is free to move.
start_workload() {
    client cordon -l "kubernetes.io/hostname!=$3" >/dev/null
    client create -f - >/dev/null <<END
apiVersion: apps/v1
kind: $1
metadata: { name: $2 }
spec:
  selector:
    matchLabels: { app: $2 }
  template:
    metadata:
      labels: { app: $2, sluice.io/critical: "${4:-false}" }
    spec:
      containers:
      - name: $2
        image: localhost/pause:1
        command: [/busybox, sh, -c, 'trap exit TERM; echo \$NODE >/dev/shm/index.html; /busybox httpd -f -p 8080 -h /dev/shm & wait']
        env: [{ name: NODE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }]
END
    client rollout status "$1/$2" --timeout="${TIMEOUT}s" >/dev/null
    client uncordon node node-2 >/dev/null
    runs_on "$2" "$3"
}

# Prints the node's name for each running container of this name.
running_containers() {
    local ids id tasks
    ids=$(guest ctr -n k8s.io containers list -q \
        "'labels.\"io.kubernetes.pod.namespace\"==$namespace,labels.\"io.kubernetes.container.name\"==$1'") || fail "cannot list the containers of $NODE"
    tasks=$(guest ctr -n k8s.io tasks list) || fail "cannot list the tasks of $NODE"
    for id in $ids; do
        if grep -q "^$id .* RUNNING" <<<"$tasks"; then echo "$NODE"; fi
    done
}

# runs_on NAME NODE...: once on each of these, and nowhere else.
runs_on() {
    local found
    found=$(on_each_node running_containers "$1" | paste -sd ' ') || return
    echo "$1 runs on: $found"
    [ "$found" = "${*:2}" ]
}

# await_response DEPLOYMENT ADDRESS NODE: its pod calls the address, and a pod on that node responds.
await_response() {
    await "a response from $2 to $1" prints "^$3$" client exec "deployment/$1" -- /busybox timeout 30 /busybox wget -qO- "http://$2:8080"
    echo "$1 reaches $3 at $2"
}

pod_address() {
    client get pods -l "app=$1" -o jsonpath='{.items[0].status.podIP}'
}

across_nodes() {
    begin_check
    start_workload Deployment first node
    start_workload Deployment second node-2
    client expose deployment first --port=8080 >/dev/null
    client expose deployment second --port=8080 >/dev/null
    await_response first "$(pod_address second)" node-2
    await_response second "$(pod_address first)" node
    await_response first "second.$namespace.svc.cluster.local." node-2
    await_response second "first.$namespace.svc.cluster.local." node
    check_cluster gateways
}

drain() {
    begin_check
    start_workload Deployment caller node
    start_workload Deployment web node-2 true
    client expose deployment web --port=8080 >/dev/null
    await_response caller "web.$namespace.svc.cluster.local." node-2
    client drain node-2 --timeout="${TIMEOUT}s"
    await_response caller "web.$namespace.svc.cluster.local." node
    runs_on web node
}

stay_ready() {
    local events
    check_cluster gateways
    events=$(kubectl get events -A --field-selector reason=NodeNotReady --no-headers --ignore-not-found)
    [ -z "$events" ] || fail "a node has not stayed ready: $events"
}

await_node_2() {
    kubectl wait node/node-2 --for="condition=Ready=$1" --timeout="${TIMEOUT}s" >/dev/null
}

# Only SSH still passes, so that the runtime can be read.
cut_off() {
    on node-2 guest bash -e <<<'
        iptables -t mangle -A PREROUTING -p tcp --dport 22 -j ACCEPT
        iptables -t mangle -A POSTROUTING -p tcp --sport 22 -j ACCEPT
        iptables -t mangle -A PREROUTING -i eth0 -j DROP
        iptables -t mangle -A POSTROUTING -o eth0 -j DROP'
    await_node_2 Unknown
}

reconnect() {
    on node-2 guest 'iptables -t mangle -F PREROUTING && iptables -t mangle -F POSTROUTING'
    await_node_2 True
}

# "Silent nodes" of docs/guard-recipes.md.
enable_fence() {
    local site
    for site in site site-?; do cp "$here/../../config/examples/front/guards/stateful.yaml" "$site/rules/"; done
    sluice check --config site-1/sluice.yaml --print-rbac kubernetes | kubectl apply -f - >/dev/null
    sluice reload --kubeconfig site/admin.kubeconfig >/dev/null
}

# Sends each gateway each request that would free the name db-0.
assert_fenced() {
    local replica eviction='{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "db-0"}, "deleteOptions": {"gracePeriodSeconds": 0}}'
    for replica in "${REPLICAS[@]/%/:8443}"; do
        rejects 'fence-pods.*is silent' via "$replica" -n "$namespace" delete pod db-0 --force
        rejects 'fence-pods.*is silent' via "$replica" create --raw "/api/v1/namespaces/$namespace/pods/db-0/eviction" -f - <<<"$eviction"
        rejects 'fence-nodes.*is silent' via "$replica" delete node node-2
    done
}

# The control for `fence`.
no_fence() {
    begin_check
    rm -f site{,-?}/rules/stateful.yaml
    sluice reload --kubeconfig site/admin.kubeconfig >/dev/null
    start_workload StatefulSet db node-2 true
    cut_off
    client delete pod db-0 --force
    await "a second instance" runs_on db node node-2
}

fence() {
    local started
    begin_check
    enable_fence
    start_workload StatefulSet db node-2 true
    start_workload StatefulSet twin node-2 true
    cut_off
    assert_fenced
    # The taint controller would do this after five minutes.
    client delete pod db-0 --wait=false
    assert_fenced

    # The twin is deleted later, and directly. Once it runs twice, db has had the time to.
    kubectl -n "$namespace" delete pod twin-0 --force
    await "a second twin" runs_on twin node node-2
    runs_on db node-2
    started=$(on node started_pods | grep -F "Namespace:$namespace,")
    [[ $started == *Name:twin-0,* && $started != *Name:db-0,* ]] || fail "the first node must have started only the twin: $started"

    # The kubelet's own deletion passes, so the pod moves once it has stopped.
    client cordon node-2 >/dev/null
    reconnect
    await "the pod to move" runs_on db node
    check_cluster gateways
}

# The second node stays off, so no check can follow.
power_off() {
    begin_check
    enable_fence
    start_workload StatefulSet db node-2 true
    kill -KILL "$(cat node-2.pid)"
    # shellcheck disable=SC2034 # on_each_node uses it
    NODE_NAMES=(node)
    await_node_2 Unknown
    assert_fenced
    runs_on db
    client taint nodes node-2 node.kubernetes.io/out-of-service=nodeshutdown:NoExecute
    await "the pod's successor" runs_on db node
    client delete node node-2
    check_cluster gateways
}
