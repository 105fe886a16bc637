# The watch cache against direct reads from one real kube-apiserver. Sourced by run.sh.
#
#   CACHE_GROUPS="reads memory scale barrier limits maximum"
#     reads     CPU of etcd, apiserver and gateway together per read, direct and cached
#     memory    the gateway's resident memory per object byte, stalled LIST and idle watcher
#     scale     CPU per byte of a cached LIST, with PODS and with ten times as many
#     barrier   latency that a consistent read adds when the apiserver uses the gateway's metastore
#     limits    latency that the gateway adds to a small consistent list, and its peak memory with stalled
#               readers and a resource that does not fit in CACHE_LIMIT_MIB=64
#     maximum   the group `nodes` of fleet/pods.py in JSON, with MAXIMUM_PODS="15000 150000"; needs 4 GiB
#   ROWS_ONLY=REGEX      only these reads, of: LIST json, LIST consistent, LIST protobuf, LIST gzip,
#                        LIST label, GET, watch
#   PODS=5000            pods of about 5 KB
#   CACHE_WATCHES=1000   concurrent watches, twenty on each connection
#   BASELINE=PATH        another binary, which takes turns with SLUICE in every group
#   BATCH_EVENTS=250ms   batchEvents in `reads`, or `off`
#
# Both sides read as the same user, whose rights come from RBAC. `reads` runs the site of `sluice init`;
# the other groups have only the cache, a rate rule and the audit log. Nothing is pinned.
# shellcheck shell=bash

CACHE_GROUPS=${CACHE_GROUPS:-reads memory scale barrier limits maximum}
CACHE_PODS=${PODS:-5000}
CACHE_WATCHES=${CACHE_WATCHES:-1000}
CACHE_LIMIT_MIB=${CACHE_LIMIT_MIB:-64}
CACHE_POLICY="resources: [pods], memoryLimit: 4GiB"
CACHE_DIR=$OUT/cache
# etcd, or the metastore, listens on the port after the apiserver's, and the admin API after the gateway's.
CACHE_APISERVER=28170
CACHE_FRONT=28180
CACHE_GATEWAY_PID=
# Whose gateway is measured: sluice or baseline.
CACHE_SIDE=sluice
CACHE_CLUSTER_PIDS=()

# cache_load OPTION... MODE: read-load, through the gateway unless an option names another server.
cache_load() {
    "$OUT/read-load" --ca "$CACHE_DIR/pki/ca.crt" --client "$CACHE_DIR/pki/plain-user" --admin "$CACHE_DIR/pki/load" \
        --write-to "https://127.0.0.1:$CACHE_APISERVER" --server "https://127.0.0.1:$CACHE_FRONT" --label "$CACHE_SIDE" \
        --pods "$CACHE_PODS" --seconds "$SECONDS_EACH" "$@"
}

# cache_measure CASE OPTION... MODE: one row of the cache, with the CPU of all three processes.
cache_measure() {
    cache_load --cached --pid "$CACHE_GATEWAY_PID" --also "$(IFS=, && echo "${CACHE_CLUSTER_PIDS[*]}")" --case "$@" |
        tee -a "$ROWS"
}

# cache_continues ROUND CASE...: whether the cases that begin with these names need a round after that one.
cache_continues() {
    local reply
    reply=$("$HERE/baseline.py" "$ROWS" --rounds "$ROUNDS" --continues-after "$@") || exit 1
    [ "$reply" = yes ]
}

# cache_as SIDE COMMAND...: runs the command with that side's binary as SLUICE.
cache_as() {
    local CACHE_SIDE=$1 SLUICE=$SLUICE
    [ "$CACHE_SIDE" = sluice ] || SLUICE=$BASELINE
    "${@:2}"
}

# cache_compared FUNCTION CASE...: the function measures these cases. With BASELINE, it runs for each
# binary in turn, one round at a time.
cache_compared() {
    local number=0 sides=(sluice baseline) side
    [ -n "${BASELINE:-}" ] || { "$1"; return; }
    while cache_continues "$number" "${@:2}"; do
        number=$((number + 1))
        for side in "${sides[@]}"; do ROUNDS=1 cache_as "$side" "$1"; done
        sides=("${sides[1]}" "${sides[0]}")
    done
}

cache_grant() {
    local rbac=https://127.0.0.1:$CACHE_APISERVER/apis/rbac.authorization.k8s.io/v1
    as_client "$CACHE_DIR" -o /dev/null "$rbac/clusterroles" --json '{"metadata": {"name": "reader"},
        "rules": [{"apiGroups": [""], "resources": ["pods", "configmaps", "secrets"], "verbs": ["get", "list", "watch"]}]}'
    as_client "$CACHE_DIR" -o /dev/null "$rbac/clusterrolebindings" --json '{"metadata": {"name": "reader"},
        "roleRef": {"kind": "ClusterRole", "name": "reader"}, "subjects": [{"kind": "User", "name": "plain-user"}]}'
}

# cache_start_gateway [metastore]: replaces the gateway with a new one, whose cache is empty.
cache_start_gateway() {
    local prefix=
    [ -z "$CACHE_GATEWAY_PID" ] || halt "$CACHE_GATEWAY_PID"
    # It would otherwise load the feeds that its predecessor used.
    rm -rf "$CACHE_DIR/state"
    sluice_config "$CACHE_DIR" $CACHE_FRONT $CACHE_APISERVER
    if [ $# -gt 0 ]; then
        prefix=", metastorePrefix: /registry"
        echo "metastore: { dataDir: store, etcd: { address: '127.0.0.1:$((CACHE_APISERVER + 1))', insecureLoopback: true } }" \
            >>"$CACHE_DIR/sluice.yaml"
    fi
    cat >"$CACHE_DIR/rules/cache.yaml" <<YAML
apiVersion: sluice.io/v1alpha1
kind: CachePolicy
metadata: { name: bench }
spec: { cluster: origin, $CACHE_POLICY$prefix }
YAML
    "$SLUICE" run --config "$CACHE_DIR/sluice.yaml" >>"$CACHE_DIR/sluice.log" 2>&1 &
    CACHE_GATEWAY_PID=$!
    PIDS+=("$!")
    (wait_port $CACHE_FRONT) || { tail -n 5 "$CACHE_DIR/sluice.log" >&2; exit 1; }
    [ $# -gt 0 ] || wait_ready "$CACHE_DIR" $CACHE_FRONT
}

# cache_warm: loads the JSON feed by reading one pod, so that no large response passes the gateway.
cache_warm() {
    cache_load --cached --pid "$CACHE_GATEWAY_PID" --case "cache memory" \
        --path "/api/v1/namespaces/load-0/pods/pod-000000?resourceVersion=0" warm
}

cache_status() {
    as_client "$CACHE_DIR" "https://127.0.0.1:$((CACHE_FRONT + 1))/admin/v1/cache" | jq -c '.items[0]'
}

cache_fill() {
    say "creating $1 pods"
    cache_load --pods "$1" --etcd "http://127.0.0.1:$((CACHE_APISERVER + 1))" fill
}

# cache_start_site PORT: that of this side's `sluice init`. Its process is then the last in PIDS.
cache_start_site() {
    local dir=$CACHE_DIR/$CACHE_SIDE
    mkdir -p "$dir"
    ln -sfn ../pki "$dir/pki"
    init_site "$dir" "$1" $CACHE_APISERVER
    [ -z "${BATCH_EVENTS:-}" ] || sed -i "s/batchEvents: [^ ]*/batchEvents: $BATCH_EVENTS/; /batchEvents: off/d" "$dir/site/rules/cache.yaml"
    start_site "$dir" "$1"
}

cache_reads() {
    local all="/api/v1/pods?resourceVersion=0" round=0 is_due=1 row who order arguments
    local -A ports=([sluice]=$CACHE_FRONT [baseline]=$((CACHE_FRONT + 2))) pids=()
    local -A options=(
        [LIST json]="--path $all get"
        [LIST consistent]="--path /api/v1/pods get"
        [LIST protobuf]="--path $all --protobuf get"
        [LIST gzip]="--path $all --gzip get"
        [LIST label]="--path $all&labelSelector=app%3Dapp-07 get"
        [GET]="--path /api/v1/namespaces/load-0/pods/pod-000000?resourceVersion=0 --clients 16 --connections 4 get"
        [watch]="--path /api/v1/pods --clients $CACHE_WATCHES --connections $(((CACHE_WATCHES + 19) / 20)) --rate 20 watch"
    )
    for who in ${BASELINE:+baseline} sluice; do
        cache_as "$who" cache_start_site "${ports[$who]}"
        pids[$who]=${PIDS[-1]}
    done
    CACHE_GATEWAY_PID=${pids[sluice]}
    while [ -n "$is_due" ]; do
        round=$((round + 1)) is_due=
        order=(sluice ${BASELINE:+baseline} direct)
        [ $((round % 2)) = 1 ] || order=(direct ${BASELINE:+baseline} sluice)
        for row in "LIST json" "LIST consistent" "LIST protobuf" "LIST gzip" "LIST label" GET watch; do
            [[ $row =~ ${ROWS_ONLY:-.} ]] || continue
            cache_continues $((round - 1)) "cache $row" || continue
            is_due=1
            read -ra arguments <<<"${options[$row]}"
            for who in "${order[@]}"; do
                [[ $who != direct || ($round -le $ROUNDS && ${DIRECT:-1} != 0) ]] || continue
                say "round $round: cache $row, $who"
                # The apiserver may still be collecting the garbage of the last row.
                sleep 1
                if [ "$who" = direct ]; then
                    cache_load --server "https://127.0.0.1:$CACHE_APISERVER" --label direct --case "cache $row" \
                        --pid "${CACHE_CLUSTER_PIDS[1]}" --also "${CACHE_CLUSTER_PIDS[0]}" "${arguments[@]}" | tee -a "$ROWS"
                else
                    cache_measure "cache $row" --label "$who" --server "https://127.0.0.1:${ports[$who]}" --pid "${pids[$who]}" "${arguments[@]}"
                fi
            done
        done
    done
    [ -z "${BASELINE:-}" ] || halt "${pids[baseline]}"
}

# cache_load_memory CASE: starts a new gateway, and reports by how much its first load grows it.
cache_load_memory() {
    local grown
    cache_start_gateway
    grown=$(cache_warm)
    jq -c --arg case "$1" --argjson feed "$(cache_status)" '. + {case: $case, object_bytes: $feed.objectBytes,
        rss_per_object_byte: (.grown_bytes / $feed.objectBytes),
        held_per_object_byte: ($feed.heldBytes / $feed.objectBytes)}' <<<"$grown" | tee -a "$ROWS"
}

# Once, and each on a new gateway: memory that a load has freed would be used again unseen.
cache_memory() {
    local watchers=$((5 * CACHE_WATCHES))
    say "cache memory"
    # Partly used huge pages count as resident, which is a fixed amount that hides a small cache.
    MIMALLOC_ALLOW_THP=0 cache_load_memory "memory, small pages"
    cache_load_memory "cache memory"
    cache_measure "stalled LIST" --path "/api/v1/pods?resourceVersion=0" --clients 200 hold
    cache_start_gateway
    cache_warm >/dev/null
    cache_measure "idle watcher" --clients $watchers --connections $(((watchers + 49) / 50)) \
        --path "/api/v1/pods?watch=true&allowWatchBookmarks=true&resourceVersion=$(cache_status | jq -r .resourceVersion)" hold
}

# cache_at_scale: with as many pods as cache_scale has stored.
cache_at_scale() {
    cache_load_memory "memory at $((pods / CACHE_PODS))x the pods"
    for _ in $(seq "$ROUNDS"); do
        cache_measure "cache at $pods pods" --path "/api/v1/pods?resourceVersion=0" get
    done
}

cache_scale() {
    local pods
    for pods in "$CACHE_PODS" $((10 * CACHE_PODS)); do
        if [ "$pods" != "$CACHE_PODS" ]; then
            halt "$CACHE_GATEWAY_PID"
            cache_fill "$pods"
        fi
        cache_compared cache_at_scale "memory at $((pods / CACHE_PODS))x" "cache at $pods pods"
    done
}

cache_barrier() {
    local list="/api/v1/pods?labelSelector=app%3Dapp-00" first=${#PIDS[@]}
    rm -rf "$CACHE_DIR/store"
    cache_start_gateway metastore
    start_apiserver "$CACHE_DIR" $CACHE_APISERVER "http://127.0.0.1:$((CACHE_APISERVER + 1))"
    CACHE_CLUSTER_PIDS=("${PIDS[-1]}")
    cache_grant
    cache_load --pods 100 fill
    wait_ready "$CACHE_DIR" $CACHE_FRONT
    cache_warm >/dev/null
    say "barrier: $(cache_status | jq -r .barrier)"
    for _ in $(seq "$ROUNDS"); do
        cache_measure "barrier, quiet" --path "$list" barrier
        cache_measure "barrier, after a write" --path "$list" --after-write barrier
    done
    cache_stop "$first"
}

cache_limits() {
    local CACHE_POLICY="resources: [pods, configmaps, secrets], memoryLimit: ${CACHE_LIMIT_MIB}Mi" states first=${#PIDS[@]}
    rm -rf "$CACHE_DIR/etcd"
    start_cluster "$CACHE_DIR" $CACHE_APISERVER
    CACHE_CLUSTER_PIDS=("${PIDS[@]:first}")
    cache_grant
    cache_load --pods 100 fill
    cache_start_gateway
    cache_warm >/dev/null
    for _ in $(seq "$ROUNDS"); do
        cache_load --case "small consistent LIST" --path /api/v1/namespaces/load-0/pods compare | tee -a "$ROWS"
    done
    say "cache memory under pressure"
    cache_start_gateway
    cache_measure "memory under pressure" --limit-mib "$CACHE_LIMIT_MIB" squeeze
    states=$(as_client "$CACHE_DIR" "https://127.0.0.1:$((CACHE_FRONT + 1))/admin/v1/cache" | jq -c '[.items[].state]')
    [ "$states" = '["ready","tooLarge"]' ] || { say "the feeds of ConfigMaps and Secrets are $states"; exit 1; }
    cache_stop "$first"
}

# cache_stop FIRST: kills the processes from PIDS[FIRST] on. An apiserver with watches is slow to stop.
cache_stop() {
    local pid
    for pid in "${CACHE_CLUSTER_PIDS[@]}" $CACHE_GATEWAY_PID; do
        { kill -KILL "$pid" && wait "$pid"; } 2>/dev/null || true
    done
    PIDS=("${PIDS[@]:0:$1}")
    CACHE_CLUSTER_PIDS=() CACHE_GATEWAY_PID=
}

bench_cache() {
    need go curl jq python3 openssl gcc || return 0
    local first=${#PIDS[@]} group pods
    for group in $CACHE_GROUPS; do
        [[ $group =~ ^(reads|memory|scale|barrier|limits|maximum)$ ]] ||
            { say "unknown group '$group' in CACHE_GROUPS: use reads, memory, scale, barrier, limits or maximum"; exit 2; }
    done
    (cd "$HERE/load/read-load" && go build -o "$OUT/read-load" .)
    python3 "$HERE/gateway-load/gwload.py" gen "$CACHE_DIR" >/dev/null
    say "$("$SLUICE" --version); $(nproc) cores"
    if [[ $CACHE_GROUPS =~ reads|memory|scale ]]; then
        start_cluster "$CACHE_DIR" $CACHE_APISERVER
        CACHE_CLUSTER_PIDS=("${PIDS[@]:first}")
        cache_grant
        cache_fill "$CACHE_PODS"
        # In this order: scale adds pods.
        [[ $CACHE_GROUPS != *reads* ]] || cache_reads
        [[ $CACHE_GROUPS != *memory* ]] || cache_compared cache_memory "memory, small" "cache memory" "stalled LIST" "idle watcher"
        [[ $CACHE_GROUPS != *scale* ]] || cache_scale
        cache_stop "$first"
    fi
    [[ $CACHE_GROUPS != *barrier* ]] || cache_compared cache_barrier barrier
    [[ $CACHE_GROUPS != *limits* ]] || cache_compared cache_limits "small consistent" "memory under"
    if [[ $CACHE_GROUPS == *maximum* ]]; then
        for pods in ${MAXIMUM_PODS:-15000 150000}; do
            SLUICE=$SLUICE "$HERE/fleet/pods.py" nodes --encoding json --pods "$pods" --rounds "$ROUNDS"
        done
    fi
}
