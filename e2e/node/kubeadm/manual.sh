# shellcheck shell=bash
# The steps that put Sluice in and take it out. Their commands are read from the manual's pages.
: "${here:?}"

# code_block PAGE TEXT: the one sh block that contains the text, with this cluster's node for the examples' three.
code_block() {
    awk -v text="$2" '
        /^ *```sh$/ { inside = 1; block = ""; next }
        inside && /^ *```$/ { inside = 0; if (index(block, text)) { printf "%s", block; found++ } }
        inside { block = block $0 "\n" }
        END { exit found != 1 }' "$here/../../docs/$1.md" | sed "s/10.0.0.1,10.0.0.2,10.0.0.3/$GUEST/" ||
        fail "docs/$1.md must have one block with '$2'"
}

# Runs the commands on its input in root's home directory, and stops at the first that fails.
as_operator() {
    # shellcheck disable=SC2016 # the guest expands it
    guest 'KUBECONFIG=/etc/kubernetes/admin.conf bash --norc -ex -o pipefail -c "$(cat)"'
}

# follow PAGE TEXT
follow() {
    local commands
    commands=$(code_block "$@")
    as_operator <<<"$commands"
}

# operator COMMAND: for `await`, which gives a command no input.
operator() {
    as_operator <<<"$1"
}

# Once the pods have moved, it tries their webhook, and a busy guest can miss the second that this has.
check_live() {
    await "a passing check" guest sluice check --config site/sluice.yaml --live
}

# "Before you begin", on both pages.
meet_prerequisites() {
    guest 'install -Dm600 /dev/stdin .ssh/id_ed25519' <guest/ssh-key
    load_archive
    as_operator <<END
cp release/sluice /usr/local/bin/
ssh -o StrictHostKeyChecking=accept-new $GUEST true
END
    guest 'grep server: /etc/kubernetes/controller-manager.conf /etc/kubernetes/scheduler.conf /etc/kubernetes/kubelet.conf' | tee servers
    ! grep -F "$ENDPOINT" servers || fail "a program of the control plane uses the balancer"
}

try_gateway() {
    local commands
    commands=$(code_block getting-started 'sluice init --observe')
    head -n -1 <<<"$commands" | as_operator 2>&1 | tee init.log
    as_operator <<<"grep -q 'mode: frontProxy' site/rules/cluster.yaml"
    # The last command keeps running, as in the reader's first terminal.
    tail -n 1 <<<"$commands" | as_operator >trial.log 2>&1 &
    await "the first gateway" curl -fs --cacert ca.crt --cert admin.pem "https://$GUEST:8443/version"
    follow getting-started 'auth whoami' | tee whoami
    grep -q kubernetes-admin whoami || fail "the gateway did not pass the user on"
    check_live
}

install_gateway() {
    local memory
    record_state
    meet_prerequisites
    try_gateway
    follow existing-load-balancer 'sluice init --renew' 2>&1 | tee renewal.log
    grep -qF "$GUEST:8443" renewal.log || fail "init did not print the balancer's lines"
    follow existing-load-balancer direct.kubeconfig

    guest pkill -INT -x sluice
    wait $! || fail "the first gateway did not stop cleanly: $(tail trial.log)"
    follow existing-load-balancer 'sluice push --install'
    memory=$(grep -oP 'give each replica \K\w+(?=i of memory)' init.log)
    prints "^MemoryMax=$(numfmt --from=iec "$memory")$" guest systemctl show sluice -p MemoryMax
    prints '^enabled$' guest systemctl is-enabled sluice
    operator 'sluice status --wait'
    assert_undisturbed
}

# assert_gateway_runs FILE: the unit's process and its binary are that file of the guest.
assert_gateway_runs() {
    operator "cmp $1 /usr/local/bin/sluice; cmp $1 /proc/\$(systemctl show sluice -p MainPID --value)/exe"
}

# The operator works on the node, so the push replaces its own binary. A byte at the end makes a new one.
# This comes before the swap, because a gateway without clients has no drain to wait for.
upgrade_gateway() {
    record_state
    as_operator <<'END'
cp release/sluice new
echo >>new
install new /usr/local/bin/sluice
cp site/sluice.yaml good.yaml
sed -i 's/":8443"/":22"/' site/sluice.yaml
END
    rejects 'its previous files are back' operator 'sluice push --install'
    assert_gateway_runs release/sluice
    operator 'cmp good.yaml /etc/sluice/sluice.yaml; cp good.yaml site/sluice.yaml; sluice status --wait'
    operator 'sluice.rejected push --install'
    assert_gateway_runs new
    assert_undisturbed
}

reload_balancer() {
    kill -USR2 "$(<haproxy.pid)"
}

# balancer_presents FILE: whether a new connection gets the certificate in that file of the guest.
balancer_presents() {
    local expected
    expected=$(guest cat "$1" | openssl x509)
    [ "$(openssl s_client -connect "$ENDPOINT" </dev/null 2>/dev/null | openssl x509)" = "$expected" ]
}

await_gateway_behind_balancer() {
    await "the gateway behind the balancer" balancer_presents /etc/sluice/tls/server.crt
}

swap_backends() {
    sed -i '/^ *server /s/$/ backup rise 10/' haproxy.cfg
    printf '    %s\n' 'option allbackups' "server sluice1 $GUEST:8443 check verify none" >>haproxy.cfg
    reload_balancer
    await_gateway_behind_balancer
    await_service node on-node node
    await "the administrator in sluice top" prints kubernetes-admin guest sluice top
    as_operator <<<'sluice status --wait'
    assert_undisturbed
}

swap_back() {
    record_state
    check_live
    operator 'sluice observe pods'
    await_service_port 6443
    cp "$here/kubeadm/haproxy.cfg" .
    reload_balancer
    await "the apiserver behind the balancer" balancer_presents /etc/kubernetes/pki/apiserver.crt
    as_operator <<<'systemctl stop sluice'
    await_new_workload after-swap-back
    assert_undisturbed
}

remove_sluice() {
    local kinds=clusterroles,clusterrolebindings,roles,rolebindings,flowschemas,prioritylevelconfigurations,leases
    kinds+=,configmaps,secrets,validatingadmissionpolicies,validatingadmissionpolicybindings,validatingwebhookconfigurations
    kinds+=,mutatingwebhookconfigurations
    as_operator <<<'systemctl disable --now sluice; rm -r /etc/sluice /var/lib/sluice'
    follow cluster-lifecycle retained-by-bin
    follow cluster-lifecycle 'kubectl delete -f site/rbac.yaml'
    as_operator <<<'rm -r site/tls'
    kubectl get "$kinds" -A -o name >objects
    ! grep sluice objects || fail "these objects are left"
    await_service node-2 on-node node
    assert_undisturbed
}
