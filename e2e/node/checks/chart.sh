# shellcheck shell=bash
# The packaged chart, in both modes.

# deploy NAMESPACE [OPTION]...
deploy() {
    helm upgrade --install sluice dist/sluice-*.tgz --create-namespace --set image.repository=localhost/sluice \
        --wait --timeout "${TIMEOUT}s" -n "$@"
}

# create_secret SITE: the first command of docs/helm.md.
create_secret() {
    kubectl -n kube-system delete secret sluice-tls --ignore-not-found >/dev/null
    kubectl -n kube-system create secret generic sluice-tls --from-file="$1"/tls/{cluster,client,admin}-ca.crt \
        --from-file="$1"/tls/{server,gateway,admin-server,client-ca-probe}.{crt,key} --from-file="$1/tls/bin.key" >/dev/null
}

# deploy_site [OPTION]...: the chart on the control plane, with the rules of `sluice init`.
deploy_site() {
    local name rules=()
    reset_node
    create_secret site
    for name in cluster cache overload guards bin; do
        rules+=(--set-file "rules.$name=site/rules/$name.yaml")
    done
    deploy kube-system "${rules[@]}" "$@" >/dev/null
    await_serving "$GUEST:8443"
}

# deploy_in_cluster [OPTION]...: "Install" of docs/managed-clusters.md.
deploy_in_cluster() {
    reset_node
    deploy sluice --set mode=inCluster,replicas=1 "$@"
    kubectl -n sluice get secret sluice-admin -o jsonpath='{.data.kubeconfig}' | base64 -d >chart.kubeconfig
}

# admin NAMESPACE ARGUMENT...
admin() {
    local kubeconfig=site/admin.kubeconfig
    [ "$1" = kube-system ] || kubeconfig=chart.kubeconfig
    sluice "${@:2}" --service "$1/sluice-admin" --kubeconfig $kubeconfig
}

# replace_pods NAMESPACE: as a node's upgrade does.
replace_pods() {
    kubectl -n "$1" delete pods -l app.kubernetes.io/name=sluice --timeout="${TIMEOUT}s" >/dev/null
    await "the new pods" kubectl -n "$1" wait pods -l app.kubernetes.io/name=sluice --for=condition=Ready --timeout=0
}

check_live() {
    kubectl -n "$1" exec service/sluice -- sluice check --config /etc/sluice/config/sluice.yaml --live
}

helm_default() {
    deploy_site
    await "a clean live check" check_live kube-system
    local name=deleted-$RANDOM
    kubectl create configmap $name >/dev/null
    via "$GUEST:8443" delete configmap $name >/dev/null
    await "a trip" admin kube-system breaker trip client $name --reason test
    replace_pods kube-system
    await "the saved breaker" prints $name admin kube-system breaker list
    await "the saved object" prints kubernetes-admin admin kube-system bin list --name $name
}

host_path() {
    guest rm -rf /var/lib/own-path
    deploy_site --set stateVolume.hostPath.path=/var/lib/own-path,stateVolume.hostPath.type=DirectoryOrCreate
    guest test -s /var/lib/own-path/last-good.json
}

labelled_pod() {
    prints 'lost with its pod' deploy_in_cluster
    kubectl delete pod labelled --ignore-not-found >/dev/null
    kubectl create -f - >/dev/null <<'END'
apiVersion: v1
kind: Pod
metadata:
  name: labelled
  labels: { sluice.io/gateway: "on" }
spec:
  # kube-proxy may not have the new Service yet.
  restartPolicy: OnFailure
  containers:
  - name: kubectl
    image: localhost/pause:1
    command: [/tools/kubectl, auth, whoami, -v=6]
    volumeMounts: [{ name: tools, mountPath: /tools }]
  volumes: [{ name: tools, hostPath: { path: /opt/tools } }]
END
    kubectl wait pod/labelled --for=jsonpath='{.status.phase}=Succeeded' --timeout="${TIMEOUT}s"
    prints 'https://sluice\.sluice\.svc.*201 Created' kubectl logs labelled
}

typo_in_rules() {
    deploy_in_cluster >/dev/null
    cat >limits.yaml <<'END'
apiVersion: sluice.io/v1alpha1
kind: RateRules
metadata: { name: limits }
spec:
  cluster: kubernetes
  rules: [{ name: lists, match: { verbs: [list] }, rate: { perSecond: 50, burst: 50 } }]
END
    sed s/perSecond/persecond/ limits.yaml >typo.yaml
    rejects 'did you mean .perSecond' deploy sluice --reuse-values --set-file rules.limits=typo.yaml
    replace_pods sluice
    deploy sluice --reuse-values --set-file rules.limits=limits.yaml >/dev/null
    prints perSecond kubectl -n sluice get configmap sluice-rules -o yaml
}

state_claim() {
    local n
    reset_node
    kubectl delete pvc -n sluice --all >/dev/null
    kubectl delete pv --all >/dev/null
    for n in 0 1; do
        guest "rm -rf /var/lib/volume-$n && mkdir /var/lib/volume-$n"
        kubectl create -f - >/dev/null <<END
apiVersion: v1
kind: PersistentVolume
metadata: { name: volume-$n }
spec:
  accessModes: [ReadWriteOnce]
  capacity: { storage: 1Gi }
  local: { path: /var/lib/volume-$n }
  nodeAffinity:
    required: { nodeSelectorTerms: [{ matchExpressions: [{ key: kubernetes.io/hostname, operator: Exists }] }] }
END
    done
    deploy_in_cluster --set replicas=2,stateClaim.resources.requests.storage=1Gi >/dev/null
    await "a trip" admin sluice breaker trip client claimed --reason test
    replace_pods sluice
    await "the saved breaker" prints claimed admin sluice breaker list
    guest 'grep -rq claimed /var/lib/volume-0 && grep -rq claimed /var/lib/volume-1'
}

publish_default() {
    reset_node
    init_site site-published --identity impersonate --san "$GUEST"
    create_secret site-published
    # A control-plane node has its apiserver on loopback, which is the chart's default endpoint.
    guest "systemctl is-active --quiet loopback-apiserver ||
        systemd-run --quiet --unit loopback-apiserver socat TCP-LISTEN:6443,bind=127.0.0.1,reuseaddr,fork TCP:$HOST:6443"
    deploy kube-system --set "publishService={$GUEST}" >/dev/null
    await "the node in the kubernetes Service" prints "8443 +$GUEST" kubectl get endpointslice kubernetes
    await "a clean live check" check_live kube-system
    reset_node
}
