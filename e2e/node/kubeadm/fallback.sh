# shellcheck shell=bash
# The pods move to the gateway, and the cluster outlasts its absence.

# await_service_port PORT: the kubernetes Service leads to this port of the control-plane node.
await_service_port() {
    await "port $1 in the kubernetes Service" prints " $1 +$GUEST " kubectl get endpointslice kubernetes
}

# run_client NAME: a new pod on the worker asks the API who it is, with a service account of that name.
# kubectl needs the loader, which kube-proxy's image has.
run_client() {
    local image
    image=registry.k8s.io/kube-proxy:$(version_of old-kubeadm)
    cat >client.yaml <<END
apiVersion: v1
kind: ServiceAccount
metadata: { name: $1 }
---
apiVersion: v1
kind: Pod
metadata: { name: $1 }
spec:
  serviceAccountName: $1
  nodeSelector: { kubernetes.io/hostname: node-2 }
  restartPolicy: OnFailure
  containers:
  - name: kubectl
    image: $image
    command: [/opt/tools/kubectl, auth, whoami]
END
    apply client.yaml
    await "the pod $1" kubectl wait "pod/$1" --for=jsonpath='{.status.phase}=Succeeded' --timeout=60s
    prints "system:serviceaccount:default:$1" kubectl logs "$1"
}

# assert_pods_use_gateway NAME: the Service falls back for ten seconds whenever a busy guest misses the
# webhook's timeout, so a pod that has reached the apiserver gets successors.
assert_pods_use_gateway() {
    local attempt
    for attempt in 1 2 3; do
        await_service_port 8443
        await "the worker's kube-proxy" prints "$GUEST:8443" on node-2 guest iptables-save -t nat
        run_client "$1-$attempt"
        if (TIMEOUT=20 await_audited "system:serviceaccount:default:$1-$attempt"); then return; fi
    done
    fail "no pod has used the gateway"
}

# The command is meant to be repeated after a failure, which that timeout can cause too.
move_pods() {
    local command
    record_state
    command=$(code_block roll-out 'sluice enforce pods')
    TIMEOUT=180 await "the move of the pods" operator "$command --confirm"
    assert_pods_use_gateway after-move
    assert_undisturbed
}

# Requests can fail until the balancer notices the stop, so only the nodes and containers must not change.
stop_gateway() {
    local began
    record_state
    as_operator <<<'systemctl stop sluice'
    began=$SECONDS
    await "the apiserver behind the balancer" balancer_presents /etc/kubernetes/pki/apiserver.crt
    await_service_port 6443
    run_client without-gateway
    while [ $((SECONDS - began)) -lt 120 ]; do sleep 2; done
    as_operator <<<'systemctl start sluice'
    await_gateway_behind_balancer
    assert_pods_use_gateway after-return
    assert_unchanged
}
