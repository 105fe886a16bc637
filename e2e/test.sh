#!/usr/bin/env bash
# Runs the tests with cargo-nextest, scheduled by .config/nextest.toml. A test that cannot run on
# this machine is left out, and named at the end.
#
# usage: test.sh all|unit|replicas|tikv|faults [NEXTEST OPTION]...
#   TEST_THREADS   slots for concurrent tests (default: three per core)
# shellcheck disable=SC2329 # include_if calls the can_ functions
set -euo pipefail
cd "$(dirname "$0")/.."
scope=${1:?usage: test.sh all|unit|replicas|tikv|faults [NEXTEST OPTION]...}
shift
read -ra build <<<"${TEST_BUILD:?run this through make test or make test-unit}"
tool=$(.ci/tool.sh cargo-nextest)
nextest=("$tool" nextest run "${build[@]}" --test-threads "${TEST_THREADS:-$((3 * $(nproc)))}")
report=target/nextest/default/junit.xml

has() {
    for program; do command -v "$program" >/dev/null || return 1; done
}

# skip TESTS NEEDS: says so now, and again in the last lines.
skipped=()
skip() {
    echo "skipping $1: needs $2" >&2
    skipped+=("$1: needs $2")
}

has_parts() {
    local parts
    parts=$(make --no-print-directory -s parts) || exit
    grep SKIPPED <<<"$parts" >&2 || return 0
    if has go || [ -n "${SLUICE_EXPECT_PARTS:-}" ]; then
        echo "real parts are missing; see the lines above" >&2
        exit 1
    fi
    return 1
}

# has_tools TESTS TOOL...: gets the tools, or says which tests are skipped without them.
has_tools() {
    local name
    for name in "${@:2}"; do
        case $name in
        systemd-analyze) has "$name" && continue ;;
        *) .ci/tool.sh "$name" >/dev/null && continue ;;
        esac
        if [ -n "${SLUICE_EXPECT_TOOLS:-}" ]; then
            echo "$name is missing, and the tests of $1 need it" >&2
            exit 1
        fi
        case $name in
        helm) skip "the tests of $1" 'helm or micromamba on PATH' ;;
        promtool) skip "the tests of $1" "Debian 12's apt-get, to fetch promtool" ;;
        check-jsonschema) skip "the tests of $1" 'python3 with venv, to fetch check-jsonschema' ;;
        *) skip "the tests of $1" "$name on PATH" ;;
        esac
        return 1
    done
}

can_mount() {
    local dir status=0
    dir=$(mktemp -d)
    mount -t tmpfs -o size=1m tmpfs "$dir" 2>/dev/null && umount "$dir" || status=1
    rmdir "$dir"
    return "$status"
}

can_make_namespace() {
    unshare --net ip link set lo up
}

# As in_own_network in conformance/lib.sh, which needs no privileges.
can_run_kubectl_suite() {
    has go jq openssl curl script tput && unshare -rn ip link set lo up
}

can_link_namespaces() {
    has ip nsenter && unshare --net ip link add type veth
}

can_run_replicas() {
    has haproxy rsync && can_link_namespaces
}

# Fetches the library now, so that the test downloads nothing.
can_drive_browser() {
    has chromium node npm && .ci/tool.sh playwright-core >/dev/null
}

can_make_cgroup() {
    local dir=/sys/fs/cgroup/memory/sluice-probe-$$
    mkdir "$dir" 2>/dev/null && rmdir "$dir"
}

# Sets `unrunnable` to a filter for the replica tests that this host cannot run.
find_unrunnable_replica_tests() {
    unrunnable='none()'
    if ! has initdb && ! compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null; then
        if [ -n "${SLUICE_EXPECT_TOOLS:-}" ]; then
            echo "PostgreSQL is missing, and the replica tests need it" >&2
            exit 1
        fi
        skip 'the replica tests on PostgreSQL' "PostgreSQL's server"
        unrunnable+=' | test(postgres)'
    fi
    if ! can_make_namespace 2>/dev/null; then
        skip 'the replica tests with partitions' 'ip on PATH, and the right to create a network namespace'
        unrunnable+=' | test(/partitioned|::cluster::/)'
    fi
}

# Tests that need something of the host are marked #[ignore], so that plain cargo skips them. Those
# that can run here are included.
optional='none()'
include() { optional+=" | test($1)"; }

# include_if TESTS NEEDS COMMAND...: includes the tests if the command succeeds, or says what they need.
include_if() {
    if "${@:3}" 2>/dev/null; then
        include "$1"
    else
        skip "$1" "$2"
    fi
}

include_with() { include_if "$1" "${*:2} on PATH" has "${@:2}"; }

# Seconds per test binary, summed over its tests, and the slowest tests.
print_times() {
    local times
    times=$(sed -n 's/.*<testcase name="\([^"]*\)" classname="\([^"]*\)".* time="\([^"]*\)".*/\3 \2 \1/p' "$report")
    echo "Seconds per test binary (its tests overlap):"
    awk '{ sum[$2] += $1; n[$2]++ } END { for (b in sum) printf "%8.1f  %s, %d tests\n", sum[b], b, n[b] }' <<<"$times" | sort -rn
    echo "Slowest tests:"
    sort -rn <<<"$times" | awk 'NR <= 25 { printf "%8.1f  %s %s\n", $1, $2, $3 }'
}

# results passed|failed|no-parts [output]: the report's tests with that result, and their output.
# Only a test knows whether it needs real parts: without them, it stops in Parts::require.
results() {
    [ -f "$report" ] || return 0
    awk -F'"' -v wanted="$1" -v with_output="${2:-}" -v lacks_parts="$lacks_parts" '
        /<testcase / { name = $4 " " $2; result = "passed"; output = is_output = "" }
        /<(failure|error)[ >\/]/ { result = "failed" }
        lacks_parts && result == "failed" && /this test needs real parts/ { result = "no-parts" }
        /<system-(out|err)>/ { is_output = with_output }
        is_output { output = output "\n" $0 }
        /<\/testcase>|<testcase .*\/>/ && result == wanted { print "  " name output }
    ' "$report" | sed 's/ *<[^>]*>//g; s/&lt;/</g; s/&gt;/>/g; s/&quot;/"/g; s/&apos;/'\''/g; s/&amp;/\&/g'
}

count() { results "$1" | wc -l; }

print_summary() {
    local left reason
    # A child_ test is not a test, but the process that another one starts.
    left=$(awk 'NF && $2 !~ /::child_/ { print "  " $0 }' <<<"$ignored")
    printf 'Left out: tests that this host cannot run, and the long ones of make release-check:\n%s\n' "$left"
    if [ -n "$lacks_parts" ]; then
        echo "Stopped for lack of real parts, which nextest's summary counts as failed:"
        results no-parts | sort
        results failed output
        skipped+=("$(count no-parts) tests with real parts, such as kube-apiserver: install Go, which builds them")
    fi
    printf '\nRan: %d passed, %d failed\n' "$(count passed)" "$(count failed)"
    results failed
    echo "Did not run: $(($(grep -c . <<<"$left") + $(count no-parts))) tests, named above"
    echo "  the long ones: run make release-check"
    for reason in "${skipped[@]}"; do echo "  $reason"; done
}

# These dial or look up hosts that do not exist.
unreachable_hosts='/::dns_failure_|apiservers_are_discovered/'

lacks_parts=
filter='not package(sluice-e2e) | kind(lib) | binary(tidy)'
case $scope in
unit) ;;
replicas)
    has_parts || exit 0
    find_unrunnable_replica_tests
    filter="binary(store) & test(/^replicas::(cluster|etcd_traffic|faults)::/) - ($unrunnable)"
    exec "${nextest[@]}" --run-ignored all --no-capture -E "$filter" "$@"
    ;;
tikv)
    exec "${nextest[@]}" -E 'test(/tikv|kubebrain/)' "$@"
    ;;
faults)
    # Besides the faults themselves, the tests that call sluice_e2e::threshold.
    filter='binary(faults) | (binary(life) & test(/^shutdown::/))
        | (binary(gateway) & test(/^(discovery|replicas|upgrade)::|^dev::dev_server_shuts_down|^front::real_apiservers_behind_one_front/))
        | (binary(store) & test(=plane::control_plane_runs_on_the_store))
        | (binary(front) & test(/^(balance|discovery|faults)::/))'
    if ! can_make_namespace 2>/dev/null; then
        skip "$unreachable_hosts" 'ip and a network namespace'
        filter="($filter) - test($unreachable_hosts)"
    fi
    exec "$tool" nextest run --locked --workspace --config profile.dev.package.sluice-e2e.opt-level=2 \
        --profile faults --run-ignored all --no-capture -E "$filter" "$@"
    ;;
all)
    has_parts || lacks_parts=1
    filter='all()'
    find_unrunnable_replica_tests
    optional+=" | (binary(store) & test(/^replicas::/) - test(::cluster::) - ($unrunnable))"
    has_tools 'the installed chart and the metrics' helm promtool && include deploy::cluster::the_chart
    has_tools "the chart's releases" helm && include deploy::releases
    has_tools 'the chart in mode inCluster' helm &&
        include_if deploy::in_cluster 'a mount namespace' unshare --map-root-user --mount true
    has_tools 'an ordinary day' helm && include an_ordinary_day
    has_tools 'the recycle bin' helm && include deletions_are_undone_with_one_command
    include_if three_commands_protect_a_kubeadm_cluster 'ip, nsenter and network namespaces' can_link_namespaces
    include_if six_commands_start_three_replicas 'haproxy, rsync, ip, nsenter and network namespaces' can_run_replicas
    include_if "$unreachable_hosts" 'ip and a network namespace' can_make_namespace
    include_if a_few_groups_of_kubernetes_own_kubectl_suite \
        'go, jq, openssl, curl, script, tput, ip and a network namespace' can_run_kubectl_suite
    include_with three_gateways_on_etcd openssl curl
    if [ -n "${SLUICE_LONG:-}" ] && has openssl curl; then
        optional+=" | (test(three_gateways_on_postgres) - ($unrunnable))"
    fi
    has_tools 'the JSON Schemas' check-jsonschema && include deploy::files::schemas
    has_tools 'the Helm chart' helm && include deploy::files::helm
    has_tools 'the alert rules' promtool && include deploy::files::promtool
    has_tools 'the systemd units' systemd-analyze && include deploy::files::systemd
    include_if a_flood_is_found_tripped_and_ramped_in_a_browser \
        'chromium, node and npm on PATH, and playwright-core from npm' can_drive_browser
    include_with the_conversion_that_an_error_names_works jq zip unzip xz bzip2 zstd
    include_with nginx_and_the_gateway_see_the_same_requests nginx
    include_with haproxy_and_the_gateway_see_the_same_requests haproxy
    include_if a_full_disk_refuses_writes_until_there_is_room 'the right to mount' can_mount
    include_if a_full_disk_is_named_tears_no_audit_line 'the right to mount' can_mount
    include_if cgroup_memory_limit_sheds_load 'a cgroup v1 memory controller' can_make_cgroup
    ;;
*)
    echo "unknown scope '$scope': use all, unit, replicas, tikv or faults" >&2
    exit 2
    ;;
esac

# A filter cannot name the #[ignore] attribute, so the ignored tests that stay out are listed by name.
ignored=$("$tool" nextest list "${build[@]}" --run-ignored only --message-format oneline -E "not ($optional)")
left_out=$(awk 'NF { printf " | (binary_id(=%s) & test(=%s))", $1, $2 }' <<<"$ignored")

# The Go programs under test spend less CPU on garbage collection, and more memory.
export GOGC=${GOGC:-300}

if [ -n "$lacks_parts" ]; then
    echo "Go is not installed: running the tests that need no real parts; results follow at the end" >&2
    # Otherwise the tests that stop for lack of parts would bury the real failures.
    export NEXTEST_STATUS_LEVEL=none NEXTEST_FINAL_STATUS_LEVEL=none NEXTEST_FAILURE_OUTPUT=never
fi

status=0
rm -f "$report"
selection=(--run-ignored all -E "($filter | $optional) - (none()$left_out)" "$@")
"${nextest[@]}" "${selection[@]}" || status=$?
[ ! -f "$report" ] || print_times
[ "$scope" != all ] || print_summary
# 100 means that tests failed. That is excused if all selected tests ran, which an interrupt or
# --fail-fast prevents, and some passed, and the rest only lacked parts.
if [ "$status" = 100 ] && [ -n "$lacks_parts" ] && [ "$(count failed)" = 0 ] && [ "$(count passed)" != 0 ]; then
    selected=$("$tool" nextest list "${build[@]}" --message-format oneline "${selection[@]}" 2>/dev/null | grep -c .) || true
    if [ "$selected" = $(($(count passed) + $(count no-parts))) ]; then
        status=0
    else
        echo "cannot confirm that every selected test ran: without Go, pass only filters in ARGS" >&2
    fi
fi
exit $status
