# shellcheck shell=bash
# Notices what a step disturbs: containers, the nodes' readiness, heartbeats and a client's requests.

# Reads the nodes' Leases through the balancer, on a new connection each time. Each line of its log has
# the HTTP status, and then NODE=RENEWAL for each Lease.
monitor() {
    local code
    while sleep 2; do
        : >leases.json
        code=$(curl -s --max-time 60 --cacert ca.crt --cert admin.pem -o leases.json -w '%{http_code}' \
            "https://$ENDPOINT/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases") || true
        echo "$code $(jq -j '.items[]? | "\(.metadata.name)=\(.spec.renewTime[:19] + "Z" | fromdate) "' leases.json 2>/dev/null)"
    done
}

# A line changes if its container restarts, or if its node is unready even for a moment.
cluster_state() {
    kubectl get nodes,pods -A -o json | jq -r '.items[] |
        if .kind == "Node" then
            "\(.metadata.name) readiness \(.status.conditions[] | select(.type == "Ready") | "\(.status) \(.lastTransitionTime)")"
        else
            "\(.spec.nodeName) \(.metadata.namespace)/\(.metadata.name) \(.status.containerStatuses[]? | select(.state.running) | .containerID)"
        end'
}

# What assert_unchanged compares with.
record_state() {
    cluster_state >state
    wc -l <monitor.log >monitor.offset
}

monitored() {
    tail -n "+$(($(<monitor.offset) + 1))" monitor.log
}

report_monitor() {
    monitored | awk '
        $1 != 200 { failed++ }
        {
            for (i = 2; i <= NF; i++) {
                split($i, lease, "=")
                if (lease[1] in last && lease[2] - last[lease[1]] > gap) gap = lease[2] - last[lease[1]]
                last[lease[1]] = lease[2]
            }
        }
        END { printf "%d of %d requests failed; the longest gap between heartbeats was %d s\n", failed, NR, gap }'
}

# assert_unchanged [PATTERN]: every line of the recorded state is still true, except those that match.
assert_unchanged() {
    local changed
    report_monitor
    cluster_state >state.now
    changed=$(grep -vxFf state.now state) || return 0
    echo "no longer true:"$'\n'"$changed"
    ! grep -qvE "${1:-^$}" <<<"$changed" || fail "a container has stopped, or a node's readiness has changed: $(<state.now)"
}

# As assert_unchanged, for a step during which the API must also serve without a break.
assert_undisturbed() {
    await "five requests of the monitor" prints . sed -n "$(($(<monitor.offset) + 5))p" monitor.log
    assert_unchanged
    ! monitored | grep -v '^200 ' || fail "requests through the balancer failed"
}
