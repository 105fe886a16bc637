#!/usr/bin/env bash
# The unchanged tests of controller-runtime and Kueue, through the site of `sluice init` and three
# apiservers. They use envtest, which starts kube-apiserver.sh in place of its apiserver.
#
# RUN=REGEX       only the packages that match, such as kueue/.*/scheduler
# APISERVERS=3    how many apiservers each control plane has
#
# Every test must pass, unless it skips itself or exceptions.tsv lists it.
set -uo pipefail
# shellcheck source=e2e/conformance/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"
: "${SLUICE:?run by run.sh}" "${OUT:?}" "${SUMMARY:?}"

KUBERNETES=1.36.2
MORE_PARTS=()
declare -A MODULE_VERSIONS=(["controller-runtime"]=0.24.1 [kueue]=0.17.0)
PACKAGES=(
    controller-runtime/pkg/{builder,cache,client,client/apiutil,cluster,controller,controller/controllerutil}
    controller-runtime/pkg/{envtest,handler,internal/controller,internal/recorder,manager}
    controller-runtime/pkg/{manager/internal/integration,metrics/filters,reconcile,source,webhook}
    kueue/test/integration/singlecluster/{controller/core,controller/jobs/job,conversion,scheduler}
)

# prepare PROJECT FOLDER: the project's source, with the files that its own Makefile would generate.
prepare() {
    local project=$1 folder=$2 crds=$2/config/components/crd
    module_copy "sigs.k8s.io/$project" "${MODULE_VERSIONS[$project]}" "$folder" || return 1
    [ "$project" = kueue ] || return 0
    mkdir -p "$crds/_output" && "$KUBECTL" kustomize "$crds" >"$crds/_output/crds.yaml"
}

# run_tests BINARY RESULTS: in the package's folder, with its output and control planes in RESULTS.
run_tests() {
    local binary=$1 results=$2
    # These subtests download an older apiserver.
    local flags=(-test.v -test.timeout=1h '-test.skip=.*/aggregatedDiscovery=false')
    if [[ $("$binary" -help 2>&1) == *ginkgo.json-report* ]]; then
        flags+=(-ginkgo.seed=1 -ginkgo.no-color "-ginkgo.json-report=$results/report.json")
    fi
    # With its own process namespace, a test program that crashes leaves no control plane behind.
    in_own_network unshare --pid --fork --kill-child --mount-proc env -i \
        PATH="$PATH" HOME="$results" PROJECT_DIR="$PROJECT_DIR" KUBEBUILDER_ASSETS="$ASSETS" \
        KUBEBUILDER_CONTROLPLANE_START_TIMEOUT=5m KUBEBUILDER_CONTROLPLANE_STOP_TIMEOUT=2m \
        HERE="$HERE" PLANES="$results" SLUICE="$SLUICE" APISERVER="$APISERVER" KUBECTL="$KUBECTL" \
        APISERVERS="${APISERVERS:-3}" timeout 70m "$binary" "${flags[@]}" >"$results/output.log" 2>&1 </dev/null
}

# verdicts RESULTS: PASS, FAIL or SKIP, and the name of each test.
verdicts() {
    # The Go test that runs Ginkgo only repeats the verdicts of its specs.
    awk '$1 == "===" && $2 == "RUN" { running = $3 }
        /Running Suite:/ { ginkgo = running }
        $1 == "---" && $2 ~ /^(PASS|FAIL|SKIP):$/ && $3 != ginkgo { print substr($2, 1, 4) "\t" $3 }' "$1/output.log"
    [ -s "$1/report.json" ] || return 0
    jq -r '.[0].SpecReports // [] | .[]
        | {passed: "PASS", skipped: "SKIP", pending: "SKIP"}[.State] as $verdict
        | select(.LeafNodeType == "It" or $verdict == null)
        | [$verdict // "FAIL", ((.ContainerHierarchyTexts // []) + [.LeafNodeText] | join(" "))] | @tsv' "$1/report.json"
}

# summarize PACKAGE RESULTS: adds a line to the summary, and fails unless the package has passed.
summarize() {
    awk -F'\t' -v package="$1" -v summary="$SUMMARY" '
        FILENAME == ARGV[1] { if ($1 == package) excepted[$2] = 1; next }
        $1 == "FAIL" && $2 in excepted { count["KNOWN"]++; next }
        $1 == "FAIL" { print package ": failed: " $2 }
        { count[$1]++ }
        END {
            printf "%s\t%d\t%d\t%d\t%d\n", package, count["PASS"], count["FAIL"], count["SKIP"], count["KNOWN"] >>summary
            exit count["FAIL"] > 0 || count["PASS"] == 0
        }' "$HERE/operators/exceptions.tsv" "$2/results.tsv" >&2
}

behind_the_gateway operators || exit 2
ASSETS=$OUT/operators/assets
mkdir -p "$ASSETS" || exit 2
ln -sf "$ETCD" "$ASSETS/etcd"
ln -sf "$KUBECTL" "$ASSETS/kubectl"
ln -sf "$HERE/operators/kube-apiserver.sh" "$ASSETS/kube-apiserver"

mapfile -t chosen < <(printf '%s\n' "${PACKAGES[@]}" | grep -E -e "${RUN:-.}")
[ ${#chosen[@]} -gt 0 ] || { skip operators "no package matches RUN=${RUN:-}" && exit 2; }
worst=0
for package in "${chosen[@]}"; do
    project=${package%%/*}
    path=${package#*/}
    kept=$CACHE/$project-${MODULE_VERSIONS[$project]}
    binary=$kept/bin/${path//\//-}.test
    results=$OUT/operators/${package//\//-}
    PROJECT_DIR=$kept/src/
    if ! prepare "$project" "$kept/src" >&2 ||
        ! CGO_ENABLED=0 test_binary "$kept/src" "$path" "$binary" -trimpath -gcflags=all=-dwarf=false >&2; then
        skip "$package" "its tests cannot be built"
        worst=2
        continue
    fi
    say "operators: $package, see $results"
    rm -rf "$results" && mkdir -p "$results" || exit 2
    (cd "$kept/src/$path" && run_tests "$binary" "$results")
    status=$?
    verdicts "$results" >"$results/results.tsv" || exit 2
    if [ $status != 0 ] && ! grep -q '^FAIL' "$results/results.tsv"; then
        printf 'FAIL\tthe test program, with exit code %s\n' $status >>"$results/results.tsv"
    fi
    summarize "$package" "$results" || [ $worst = 2 ] || worst=1
done
exit $worst
