#!/usr/bin/env bash
# Runs the tests with cargo-nextest, scheduled by .config/nextest.toml. A test that cannot run on
# this machine is left out, and named at the end.
#
# usage: test.sh all|unit|replicas|tikv|faults [NEXTEST OPTION]...
#        test.sh needs      fetches and checks what `all` needs, and builds nothing
#   TEST_THREADS          slots for concurrent tests (default: three per core)
#   SLUICE_EXPECT_TOOLS   fail if a program is missing, instead of leaving its tests out
set -euo pipefail
cd "$(dirname "$0")/.."
scope=${1:?usage: test.sh all|unit|replicas|tikv|faults|needs [NEXTEST OPTION]...}
shift
table=e2e/ignored-tests.txt
rows=$(grep '^[^#]' "$table")
report=target/nextest/default/junit.xml
# Debian keeps servers such as nginx off an ordinary user's PATH.
PATH=$PATH:/usr/sbin:/sbin

has() { command -v "$1" >/dev/null; }

has_parts() {
    local parts
    parts=$(make --no-print-directory -s parts) || exit
    grep SKIPPED <<<"$parts" >&2 || return 0
    if probe go >/dev/null || [ -n "${SLUICE_EXPECT_PARTS:-}" ]; then
        echo "real parts are missing; see the lines above" >&2
        exit 1
    fi
    return 1
}

can_mount() {
    local dir status=0
    dir=$(mktemp -d)
    mount -t tmpfs -o size=1m tmpfs "$dir" 2>/dev/null && umount "$dir" || status=1
    rmdir "$dir"
    return "$status"
}

# As in src/namespace.rs.
in_namespace() { unshare --net "$@" || unshare -rn "$@"; } 2>/dev/null

can_create_in() { mkdir "$1/sluice-probe-$$" 2>/dev/null && rmdir "$1/sluice-probe-$$"; }

# As MemoryCgroup in tests/faults/memory.rs.
can_make_cgroup() {
    local dir
    dir=/sys/fs/cgroup$(sed -n 's/^0:://p' /proc/self/cgroup)
    while [ "$dir" != /sys/fs ]; do
        grep -qsw memory "$dir/cgroup.subtree_control" && can_create_in "$dir" && return
        dir=${dir%/*}
    done
    can_create_in /sys/fs/cgroup/memory
}

# Tools are fetched here, so that no test downloads anything.
fetch() { .ci/tool.sh "$1" >/dev/null; }

# probe NEED: describes the need, and fails if this host does not meet it.
probe() {
    case $1 in
    @network) echo 'the right to create a network namespace' && in_namespace ip link set lo up ;;
    @veth) echo 'the right to link network namespaces' && in_namespace ip link add type veth ;;
    @root-network) echo 'root, with the right to create a network namespace' && unshare --net ip link set lo up 2>/dev/null ;;
    @user-namespace) echo 'the right to create a user namespace' && unshare -rnm ip link set lo up 2>/dev/null ;;
    @mount) echo 'the right to mount' && can_mount ;;
    @cgroup) echo 'the right to create a memory cgroup' && can_make_cgroup ;;
    go) e2e/parts/has-go.sh ;;
    postgresql) echo "PostgreSQL's server" && { has initdb || compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null; } ;;
    chromium) echo 'chromium or chromium-browser on PATH' && { has chromium || has chromium-browser; } ;;
    helm) echo 'helm, which micromamba can fetch' && fetch "$1" ;;
    promtool) echo "promtool 2.42 or a later 2.x, which Debian 12's apt-get can fetch" && fetch "$1" ;;
    check-jsonschema) echo 'check-jsonschema, which python3 with venv can fetch' && fetch "$1" ;;
    playwright-core) echo "playwright-core, the browser's driver, which npm can fetch" && fetch "$1" ;;
    @*) echo "a probe for $1 in test.sh" && return 127 ;;
    *) echo "$1 on PATH" && has "$1" ;;
    esac
}

# check NEEDS: sets `reason` to the first need that this host does not meet, or to nothing.
declare -A unmet=()
check() {
    local need description status
    reason=
    for need in $1; do
        if [ -z "${unmet[$need]+probed}" ]; then
            unmet[$need]='' status=0
            description=$(probe "$need" </dev/null) || status=$?
            [ $status = 0 ] || unmet[$need]="needs $description"
            # Only a refused right is excused. 127 means that the probe itself could not run.
            if [[ $status != 0 && -n ${SLUICE_EXPECT_TOOLS:-} && ($need != @* || $status = 127) ]]; then
                echo "no test may be left out, but one needs $description" >&2
                exit 1
            fi
        fi
        reason=${unmet[$need]}
        [ -z "$reason" ] || return 0
    done
}

# Decides which ignored tests stay out. A filter cannot name the attribute, so `excluded` lists them.
excluded='none()' left_out=() unlisted=()
select_ignored() {
    local ignored binary name pattern target needs
    ignored=$("$tool" nextest list "${build[@]}" --run-ignored only --message-format oneline -E "$filter")
    while read -r binary name && [ -n "$name" ]; do
        while read -r pattern target needs && ! [[ $name =~ $pattern ]]; do :; done <<<"$rows"
        if [[ $target != - ]] && ! grep -q "^$target:" Makefile; then
            reason="has no target in $table"
            unlisted+=("$name")
            echo "error: $name $reason" >&2
        elif [[ " $targets " == *" $target "* ]]; then
            check "$needs"
            [ -n "$reason" ] || continue
            echo "skipping $name: $reason" >&2
        else
            reason="run by make $target"
        fi
        excluded+=" | (binary_id(=$binary) & test(=$name))"
        [ "$target" = - ] || left_out+=("$binary $name: $reason")
    done <<<"$ignored"
}

# Whether a doc comment has a code block that is not marked as text.
has_doc_tests() {
    find . -name target -prune -o -path '*/src/*.rs' -exec cat {} + |
        awk '/^ *\/\/[\/!] *```/ && ++fences % 2 && !/```text/ { found = 1 } END { exit !found }'
}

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
    local test
    echo "Left out:"
    for test in "${left_out[@]}"; do echo "  $test"; done
    if [ -n "$lacks_parts" ]; then
        echo "Stopped for lack of real parts, which nextest's summary counts as failed:"
        results no-parts | sort
        results failed output
    fi
    printf '\nRan: %d passed, %d failed%s\n' "$(count passed)" "$(count failed)" "$doc_tests"
    results failed
    echo "Did not run: $((${#left_out[@]} + $(count no-parts))) tests, named above"
    for test in "${left_out[@]}"; do echo "${test#*: }"; done | sort -r | uniq -c
    [ -z "$lacks_parts" ] || printf '%7d needs %s, to build real parts such as kube-apiserver\n' "$(count no-parts)" "$(probe go)"
    [ "$scope" != unit ] || echo "make test also runs the end-to-end tests"
    for test in "${unlisted[@]}"; do echo "error: no target runs the ignored test $test; add it to $table"; done
}

if [ "$scope" = needs ]; then
    while read -r pattern target needs; do
        [ "$target" = test ] || continue
        check "$needs"
        [ -z "$reason" ] || echo "skipping $pattern: $reason"
    done <<<"$rows"
    exit 0
fi

read -ra build <<<"${TEST_BUILD:?run this through make test or make test-unit}"
tool=$(.ci/tool.sh cargo-nextest)
nextest=("$tool" nextest run "${build[@]}" --test-threads "${TEST_THREADS:-$((3 * $(nproc)))}")

# Of the ignored tests in `filter`, a scope runs those that the table gives to one of its `targets`.
lacks_parts=
case $scope in
all)
    has_parts || lacks_parts=1
    filter='all()' targets="test${SLUICE_LONG:+ test-long}"
    ;;
unit) filter='not package(sluice-e2e) | kind(lib) | binary(tidy)' targets= ;;
replicas)
    has_parts || exit 0
    filter='binary(store) & test(/^replicas::(cluster|etcd_traffic|faults)::/)' targets='test robustness'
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
    targets='test faults'
    build=(--locked --workspace --config profile.dev.package.sluice-e2e.opt-level=2)
    nextest=("$tool" nextest run "${build[@]}" --profile faults)
    ;;
*)
    echo "unknown scope '$scope': use all, unit, replicas, tikv, faults or needs" >&2
    exit 2
    ;;
esac

select_ignored
selection=(--run-ignored all -E "($filter) - ($excluded)" "$@")
if [[ $scope == replicas || $scope == faults ]]; then
    [ ${#unlisted[@]} = 0 ] || exit 1
    exec "${nextest[@]}" --no-capture "${selection[@]}"
fi

# The Go programs under test spend less CPU on garbage collection, and more memory.
export GOGC=${GOGC:-300}

if [ -n "$lacks_parts" ]; then
    echo "Without $(probe go): running the tests that need no real parts; results follow at the end" >&2
    # Otherwise the tests that stop for lack of parts would bury the real failures.
    export NEXTEST_STATUS_LEVEL=none NEXTEST_FINAL_STATUS_LEVEL=none NEXTEST_FAILURE_OUTPUT=never
fi

status=0
rm -f "$report"
"${nextest[@]}" "${selection[@]}" || status=$?
[ ! -f "$report" ] || print_times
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
# nextest runs no doc-tests. For a single crate, cargo would rebuild dependencies with other features.
doc_tests=
if [ "$scope" = all ] && has_doc_tests; then
    doc_tests='; doc-tests passed'
    "${CARGO:-cargo}" test "${build[@]}" --doc --quiet || doc_tests='; doc-tests FAILED' status=1
fi
print_summary
[ ${#unlisted[@]} = 0 ] || status=1
exit $status
