#!/usr/bin/env bash
# Measures Sluice beside its peers in one run and prints one JSON line a row, then the ratios.
#
# usage: run.sh [headline|production|fleet|capacity|large|large-store|failover|kubemark|store|replicas|lists|apiserver|cache|automatic|daemonset|informers|churn|commands|rates|aging|overload|observe|guards|bin|profiles|writes|gateway]...   default: PART, or all but headline, production, capacity, large, large-store and failover; the store takes about ten minutes
#   ROUNDS=5 SECONDS_EACH=8 run.sh      more rounds, longer rows
#   run.sh requests search pods storms memory peaks crds  more parts, which run only if named; see README.md, storms/README.md and fleet/README.md
#   RATES=0,1000 run.sh gateway         requests a second, 0 for as fast as it goes
#   PEERS=haproxy run.sh gateway        beside these alone
#   NEW_CONNECTIONS=0 run.sh gateway    without the slow row of new connections
#   DIRECT=0 run.sh gateway             without the row that has no proxy; also for cache
#   SLUICE=/path/to/sluice run.sh       a binary built already
#   BASELINE=/old/sluice run.sh writes  beside another binary; also for gateway, cache, requests, pods and large
#   ROUNDS_MAX=20                       with BASELINE, the rounds that a noisy row may get
#
# Peers and Sluice take turns within a round. Except in apiserver.sh and cache.sh, the server under test has
# core 0, and load and origin core 1 (the direct row's load has core 0). CPU per operation is what is compared,
# since client and server share one machine. Every row is printed; the ratios are medians over rounds.
set -euo pipefail
cd "$(dirname "$0")/../.."
HERE=e2e/bench
ROUNDS=${ROUNDS:-3}
SECONDS_EACH=${SECONDS_EACH:-4}
RATES=${RATES:-0,1000,3000,5000}
OUT=$(mktemp -d)
ROWS=$OUT/rows.jsonl
PIDS=()
cleanup() {
    for pid in "${PIDS[@]}"; do kill "$pid" 2>/dev/null || true; done
    [ -d "$OUT/gw" ] && python3 $HERE/gateway-load/gwload.py down "$OUT/gw" || true
    rm -rf "$OUT"
}
trap cleanup EXIT
say() { printf '%s\n' "$*" >&2; }
need() {
    local missing=()
    for tool in "$@"; do command -v "$tool" >/dev/null || missing+=("$tool"); done
    [ ${#missing[@]} = 0 ] || { say "SKIPPED: needs ${missing[*]} (on Debian: haproxy nginx nghttp2-client iproute2 gcc openssl python3)"; return 1; }
}
wait_port() {
    for _ in $(seq 200); do
        (exec 3<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null && return
        sleep 0.05
    done
    say "nothing listens on port $1"
    exit 1
}

if [ -z "${SLUICE:-}" ]; then
    cargo build --locked --release --bin sluice
    SLUICE=$PWD/target/release/sluice
fi

# shellcheck source=e2e/bench/site.sh
. $HERE/site.sh
# shellcheck source=e2e/bench/store.sh
. $HERE/store.sh
# shellcheck source=e2e/bench/lists.sh
. $HERE/lists.sh
# shellcheck source=e2e/bench/cache.sh
. $HERE/cache.sh
# shellcheck source=e2e/bench/apiserver.sh
. $HERE/apiserver.sh
# shellcheck source=e2e/bench/overload.sh
. $HERE/overload.sh
# shellcheck source=e2e/bench/observe.sh
. $HERE/observe.sh
# shellcheck source=e2e/bench/guards.sh
. $HERE/guards.sh
# shellcheck source=e2e/bench/bin.sh
. $HERE/bin.sh
# shellcheck source=e2e/bench/profiles.sh
. $HERE/profiles.sh
# shellcheck source=e2e/bench/replicas.sh
. $HERE/replicas.sh
# shellcheck source=e2e/bench/writes.sh
. $HERE/writes.sh

# sluice_config DIR PORT UPSTREAM_PORT: the peers' job, plus a rate rule and the audit log.
sluice_config() {
    local dir=$1 front=$2 base=$3
    mkdir -p "$dir/rules"
    cat >"$dir/sluice.yaml" <<YAML
apiVersion: sluice.io/v1alpha1
kind: GatewayConfig
listen:
  address: 127.0.0.1:$front
  tls: { certFile: $dir/pki/front.crt, keyFile: $dir/pki/front.key, clientCAFile: $dir/pki/ca.crt }
admin:
  address: 127.0.0.1:$((front + 1))
  tls: { certFile: $dir/pki/front.crt, keyFile: $dir/pki/front.key, clientCAFile: $dir/pki/ca.crt }
rulesDir: rules
audit: { path: $dir/audit.log }
log: { level: error }
YAML
    cat >"$dir/rules/overload.yaml" <<YAML
apiVersion: sluice.io/v1alpha1
kind: OverloadPolicy
metadata: { name: default }
spec: { cluster: origin, mode: "off" }
YAML
    cat >"$dir/rules/cluster.yaml" <<YAML
apiVersion: sluice.io/v1alpha1
kind: UpstreamCluster
metadata: { name: origin }
spec:
  default: true
  endpoints: [ { url: "https://127.0.0.1:$base" } ]
  tls: { caFile: $dir/pki/ca.crt, serverName: localhost }
  credentials: { clientCertFile: $dir/pki/front-client.crt, clientKeyFile: $dir/pki/front-client.key }
  identity: { mode: impersonate }
  clients: { clientCAFile: $dir/pki/ca.crt }
---
apiVersion: sluice.io/v1alpha1
kind: RateRules
metadata: { name: bench }
spec:
  cluster: origin
  rules:
  - name: everybody
    match: { users: ["*"] }
    mode: enforce
    rate: { perSecond: 1000000, burst: 1000000, key: [user] }
YAML
}

# declare_client_ca DIR BINARY: for an origin that is no apiserver, and so cannot respond to a probe.
declare_client_ca() {
    [[ $("$2" init --help) != *--gateway-only-ca* ]] ||
        sed -i 's|clients: { clientCAFile: \(.*\) }|clients: { clientCAFile: \1, gatewayOnlyCAFile: \1 }|' "$1/rules/cluster.yaml"
}

# Sets FRONTS: the peers that are here. nginx always is, since it is the origin, too.
gateway_fronts() {
    local envoy why
    FRONTS=(nginx)
    if command -v haproxy >/dev/null; then
        FRONTS=(haproxy nginx)
        say "$(haproxy -v | head -1)"
    else
        say "SKIPPED haproxy: not on PATH (on Debian: haproxy)"
    fi
    say "$(nginx -v 2>&1)"
    envoy=SKIPPED why="not in PEERS"
    [[ ${PEERS:-envoy} != *envoy* ]] || IFS=$'\t' read -r _ envoy why < <($HERE/gateway-load/envoy.sh)
    if [ "$envoy" = SKIPPED ]; then
        say "SKIPPED envoy: $why"
    else
        export ENVOY=$envoy
        FRONTS+=(envoy)
        say "envoy $("$ENVOY" --version | grep -o 'version: .*')"
    fi
    [ -z "${PEERS:-}" ] || read -ra FRONTS <<<"$PEERS"
    say "$("$SLUICE" --version)"
}

bench_gateway() {
    need nginx h2load ss taskset python3 openssl gcc || return 0
    local load="python3 $HERE/gateway-load/gwload.py" base=28030 front=28060 dir=$OUT/gw
    gateway_fronts
    ulimit -Sn "$(ulimit -Hn)"
    local -A ports=([direct]=$base [haproxy]=$((base + 2)) [nginx]=$((base + 3)) [envoy]=$((base + 6)) [sluice]=$front)
    $load gen "$dir" --port-base $base >&2
    # From the start: its worker is another process, which a later taskset of its PID would not reach.
    taskset -c 1 $load up "$dir" origin-a >&2
    $load up "$dir" "${FRONTS[@]}" >&2
    sluice_config "$dir" $front $base
    declare_client_ca "$dir" "$SLUICE"
    taskset -c 0 "$SLUICE" run --config "$dir/sluice.yaml" >"$dir/sluice.log" 2>&1 &
    echo $! >"$dir/run/sluice.pid"
    if [ -n "${BASELINE:-}" ]; then
        FRONTS+=(baseline)
        ports[baseline]=$((front + 2))
        sluice_config "$dir/baseline" "${ports[baseline]}" $base
        declare_client_ca "$dir/baseline" "$BASELINE"
        ln -s ../pki "$dir/baseline/pki"
        taskset -c 0 "$BASELINE" run --config "$dir/baseline/sluice.yaml" >"$dir/baseline.log" 2>&1 &
        echo $! >"$dir/run/baseline.pid"
        PIDS+=($!)
    fi
    # What is compared is the same job, so ask first whether each does it.
    local told
    for who in "${FRONTS[@]}" sluice; do
        wait_port "${ports[$who]}"
        told=$($load identity "$dir" --to "127.0.0.1:${ports[$who]}") || { say "$who: $told"; exit 1; }
        say "$who: $told"
    done
    local path=/api/v1/namespaces/default/configmaps/cm-0001
    # Once, and first: memory that a load has left would be used again unseen.
    for who in "${FRONTS[@]}" sluice; do
        [ "${NEW_CONNECTIONS:-1}" != 0 ] || break
        say "gateway, new connections, $who"
        taskset -c 1 $load connect "$dir" --to "127.0.0.1:${ports[$who]}" --path $path \
            --pid "$(cat "$dir/run/$who.pid")" --pin-server 0 --label "$who" | tee -a "$ROWS"
    done
    for round in $(seq "$ROUNDS"); do
        for who in direct "${FRONTS[@]}" sluice; do
            [[ $who != direct || ${DIRECT:-1} != 0 ]] || continue
            say "round $round of $ROUNDS: gateway, $who"
            # Alone on one core, load and origin wait for each other longer than any gateway takes.
            local port=${ports[$who]} pids="" core=0
            [ "$who" = direct ] || pids="--pid $(cat "$dir/run/$who.pid")" core=1
            $load measure "$dir" --url "https://origin.local:$port$path" --to "127.0.0.1:$port" $pids \
                --proto h2 --rates "$RATES" --seconds "$SECONDS_EACH" --idle 1 \
                --pin-server 0 --pin-load $core --upstream-ports $base --label $who | tee -a "$ROWS"
        done
    done
}

# The parts in fleet/, each with its script and arguments; see fleet/README.md and load/light-nodes/README.md.
declare -A FLEET_PARTS=(
    [headline]="headline.py ${HEADLINE:-}"
    [production]="production.py --rounds $ROUNDS ${PRODUCTION:-}"
    [fleet]="run.py --rounds $ROUNDS ${FLEET:-}"
    [capacity]="capacity.py --rounds $ROUNDS ${CAPACITY:-}"
    [large]="large.py --rounds $ROUNDS ${LARGE:-}"
    [large-store]="large_store.py ${LARGE_STORE:-}"
    [automatic]="automatic.py --rounds $ROUNDS ${AUTOMATIC:-}"
    [daemonset]="daemonset.py --rounds $ROUNDS ${DAEMONSET:-}"
    [informers]="informers.py --rounds $ROUNDS ${INFORMERS:-}"
    [failover]="failover.py --rounds $ROUNDS ${FAILOVER:-}"
    [churn]="churn.py --rounds $ROUNDS ${CHURN:-}"
    [commands]="commands.py --rounds $ROUNDS"
    [rates]="rates.py --rounds $ROUNDS"
    [aging]="aging.py ${AGING:-}"
    [pods]="pods.py --rounds $ROUNDS ${SCRIPTED:-}"
    [kubemark]=hollow_nodes.py
    [crds]="crds.py --rounds $ROUNDS ${CRDS:-}"
    [storms]="../storms/run.py --rounds $ROUNDS ${STORMS:-}"
    [memory]="../storms/memory.py --rounds $ROUNDS ${MEMORY:-}"
    [peaks]="../storms/peaks.py ${PEAKS:-}"
    [requests]="../storms/healthy.py --rounds $ROUNDS ${REQUESTS:-}"
    [search]="../storms/search.py --rounds $ROUNDS ${SEARCH:-}"
)

run_fleet_part() {
    local words
    case $1 in
    headline) ;;
    production) need go python3 openssl haproxy || return 0 ;;
    *) need go python3 openssl || return 0 ;;
    esac
    read -ra words <<<"${FLEET_PARTS[$1]}"
    ulimit -Sn "$(ulimit -Hn)"
    SLUICE=$SLUICE "$HERE/fleet/${words[0]}" "${words[@]:1}"
}

: >"$ROWS"
[ $# -gt 0 ] || set -- ${PART:-fleet kubemark store replicas lists apiserver cache automatic daemonset informers churn commands rates aging overload observe guards bin profiles writes gateway}
for part in "$@"; do
    [[ -v FLEET_PARTS[$part] ]] || declare -F "bench_$part" >/dev/null || { say "unknown part '$part': use headline, requests, search, pods, storms, memory, peaks, crds, production, fleet, capacity, large, large-store, failover, kubemark, store, replicas, lists, apiserver, cache, automatic, daemonset, informers, churn, commands, rates, aging, overload, observe, guards, bin, profiles, writes or gateway"; exit 2; }
done
for part in "$@"; do
    if [[ -v FLEET_PARTS[$part] ]]; then run_fleet_part "$part"; else "bench_$part"; fi
done
[ ! -s "$ROWS" ] || python3 $HERE/ratios.py "$ROWS"
[ -z "${BASELINE:-}" ] || $HERE/baseline.py "$ROWS"
