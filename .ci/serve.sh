#!/usr/bin/env bash
# Starts `make run` on free ports and in a temporary directory, checks that it serves the Kubernetes
# API, the admin API and the dashboard, and stops it.
set -euo pipefail
cd "$(dirname "$0")/.."

scratch=$(mktemp -d)
# Characters that mean something to YAML and to the shell.
dir="$scratch/a, [b]" log=$scratch/log
server() { cat "$dir/dev.lock" 2>/dev/null; }
is_running() { [ -n "$(jobs -pr)" ]; }
finish() {
    if is_running; then kill -KILL -- "-$make"; fi
    cat "$log"
    rm -rf "$scratch"
}
trap finish EXIT

# Below the ephemeral ports, so that no connection takes one during the build.
ports=()
for ((port = 20000 + RANDOM % 10000; ${#ports[@]} < 3; port++)); do
    (: <>"/dev/tcp/127.0.0.1/$port") 2>/dev/null || ports+=("$port")
done

: >"$log"
# In a process group of its own, so that a failure can stop the compilers or the server with it.
set -m
make run ARGS="--dir '$dir' --api-port ${ports[0]} --etcd-port ${ports[1]} --admin-port ${ports[2]}" </dev/null >"$log" 2>&1 &
make=$!
set +m

# The build has no limit. The start has one, from the moment at which the server locks its directory.
deadline=
until grep -q '^dashboard: ' "$log"; do
    is_running || { echo "make run ended before it served" >&2 && exit 1; }
    if server >/dev/null && ((SECONDS > ${deadline:=$((SECONDS + 120))})); then
        echo "make run did not serve within two minutes of its start" >&2
        exit 1
    fi
    sleep 1
done

# expect WORDS URL
expect() {
    local body
    body=$(curl -sS --fail --max-time 60 --noproxy 127.0.0.1 --cacert "$dir/pki/ca.crt" \
        --cert "$dir/pki/admin.crt" --key "$dir/pki/admin.key" "$2")
    [[ $body == *"$1"* ]] || { echo "$2 did not return $1: $body" >&2 && return 1; }
}
expect kube-system "https://127.0.0.1:${ports[0]}/api/v1/namespaces"
expect generation "https://127.0.0.1:${ports[2]}/admin/v1/config"
expect '<title>' "$(sed -n 's/^dashboard: *//p' "$log")"

kill -TERM "$(server)"
deadline=$((SECONDS + 120))
while is_running; do
    ((SECONDS < deadline)) || { echo "make run did not stop within two minutes" >&2 && exit 1; }
    sleep 0.2
done
wait "$make"
echo "make run served, and stopped cleanly"
