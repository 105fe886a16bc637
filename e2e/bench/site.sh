# The site of `sluice init`, for a cluster of apiserver.sh. Sourced by run.sh.
# shellcheck shell=bash

# issue_front_proxy PKI: the files that `init` finds beside kubeadm's CA.
issue_front_proxy() {
    local issue=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30)
    "${issue[@]}" -subj /CN=front-proxy-ca -keyout "$1/front-proxy-ca.key" -out "$1/front-proxy-ca.crt" 2>/dev/null
    "${issue[@]}" -subj /CN=front-proxy-client -CA "$1/front-proxy-ca.crt" -CAkey "$1/front-proxy-ca.key" \
        -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=clientAuth \
        -keyout "$1/front-proxy-client.key" -out "$1/front-proxy-client.crt" 2>/dev/null
}

# init_site DIR PORT APISERVER_PORT [INIT_OPTION...]: writes DIR/site, and grants the gateway its rights.
init_site() {
    local dir=$1 port=$2 server=https://127.0.0.1:$3 kubectl
    kubectl=$(e2e/parts/build.sh kubectl | cut -f2)
    cat >"$dir/admin.conf" <<YAML
apiVersion: v1
kind: Config
current-context: bench
contexts: [{name: bench, context: {cluster: bench, user: load}}]
clusters: [{name: bench, cluster: {server: "$server", certificate-authority: pki/ca.crt}}]
users: [{name: load, user: {client-certificate: pki/load.crt, client-key: pki/load.key}}]
YAML
    as_client "$dir" --retry 60 --retry-delay 1 -o /dev/null "$server/readyz" || { say "$server is not ready"; exit 1; }
    rm -rf "$dir/site"
    "$SLUICE" init --kubeconfig "$dir/admin.conf" --ca-cert "$dir/pki/ca.crt" --ca-key "$dir/pki/ca.key" --out "$dir/site" \
        --listen "127.0.0.1:$port" --admin-listen "127.0.0.1:$((port + 1))" --apiserver "$server" "${@:4}" >&2
    "$kubectl" --kubeconfig "$dir/admin.conf" --cache-dir "$dir/kubectl" apply -f "$dir/site/rbac.yaml" >/dev/null
}

# start_site DIR PORT: its process is then the last in PIDS.
start_site() {
    "$SLUICE" run --config "$1/site/sluice.yaml" >"$1/site.log" 2>&1 &
    PIDS+=("$!")
    wait_ready "$1" "$2" || { tail -n 5 "$1/site.log" >&2; exit 1; }
}
