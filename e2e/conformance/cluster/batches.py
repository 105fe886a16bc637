#!/usr/bin/env python3
"""Runs Kubernetes' conformance tests in batches, and keeps every result, so that a run can be resumed. See README.md."""

import argparse
import json
import os
import re
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

HERE = Path(__file__).resolve().parent
STEP = HERE.parents[1] / "node/step.sh"
JOBS = int(os.environ.get("JOBS") or 3)
BATCH_SIZE = int(os.environ.get("BATCH") or 12)
HAS_TWO_NODES = os.environ.get("NODES") == "2"
NEEDS_TWO_NODES = "at least two untainted nodes|rollback without unnecessary restarts"
# The files whose tests depend most on the gateway come first, in this order.
FIRST = [
    "storage/configmap_volume", "storage/secrets_volume", "storage/projected_(configmap|secret|combined)", "auth/service_accounts",
    "common/node/pods", "kubectl/(logs|portforward)", "network/proxy", "apimachinery/(webhook|crd_conversion_webhook|crd_selectable_fields)",
    "common/node/(configmap|secrets|downwardapi)", "storage/(projected_downwardapi|downwardapi_volume)", "network/(apiserver|dns)",
    "kubectl/", "common/", "apps/", "",
]
# These fill the node with pods, which then delay every other test.
LAST = "apimachinery/(garbage_collector|mutatingadmissionpolicy)"
WAYS = ["gateways", "direct"]

Spec = dict[str, Any]


class Result(NamedTuple):
    way: str
    verdict: str
    # The one that the gateways' binary reports.
    commit: str
    seconds: str
    # "pods" if a node started a pod in one of its namespaces, "restarts" if the gateways restarted during its batch,
    # and "two-nodes" if it ran with NODES=2.
    marks: str
    test: str
    failure: str = ""


HEADER = "# Version 1: " + ", ".join(Result._fields)


def results_dir() -> Path:
    return Path(os.environ["RESULTS"])


def read_rows(path: Path) -> list[list[str]]:
    lines = path.read_text("utf-8-sig").splitlines() if path.exists() else []
    return [line.split("\t") for line in lines if line.strip() and not line.startswith("#")]


def outcomes_file() -> Path:
    return Path(os.environ["OUTCOMES"])


def parse_result(row: list[str]) -> Result:
    if len(row) not in (6, 7) or row[0] not in WAYS or row[1] not in ("PASS", "FAIL", "SKIP"):
        sys.exit(f"{outcomes_file()}: {row} is not an outcome: delete that line, and its test runs again")
    return Result(*row)


def results(way: str) -> dict[str, Result]:
    by_test: dict[str, Result] = {}
    for result in map(parse_result, read_rows(outcomes_file())):
        if result.way == way and by_test.setdefault(result.test, result) != result:
            sys.exit(f"{outcomes_file()}: {result.test!r} has two outcomes: delete both, and it runs again")
    return by_test


def save(new: list[Result]) -> None:
    path = outcomes_file()
    lines = ["\t".join(row).rstrip() for row in [*read_rows(path), *new]]
    unfinished = path.with_name(path.name + ".new")
    unfinished.write_text("\n".join([HEADER, *lines, ""]))
    unfinished.replace(path)


def gateway_commit() -> str:
    version = subprocess.check_output(["bin/sluice", "version"], text=True)
    found = re.search(r"\(commit (.+)\)", version)
    return found[1] if found else "unknown"


def all_tests() -> list[str]:
    return [row[0] for row in read_rows(results_dir() / "tests.tsv")]


def reason_not_to_run(test: str) -> str | None:
    if not HAS_TWO_NODES and re.search(NEEDS_TWO_NODES, test):
        return "needs NODES=2"
    return next((reason for pattern, reason in read_rows(HERE / "not-run.tsv") if re.search(pattern, test)), None)


def unexplained_failures() -> list[Result]:
    direct = results("direct")
    return [result for result in results("gateways").values() if result.verdict == "FAIL" and result.test not in direct]


def pending(way: str) -> list[str]:
    if way == "direct":
        # On a cluster of another size, a failure would prove nothing.
        wanted = [result.test for result in unexplained_failures() if ("two-nodes" in result.marks) == HAS_TWO_NODES]
    else:
        wanted = [test for test in all_tests() if re.search(os.environ.get("RUN", ""), test) and not reason_not_to_run(test)]
    done = results(way)
    return [test for test in wanted if test not in done]


def name_of(spec: Spec) -> str:
    return " ".join(text for text in [*(spec["ContainerHierarchyTexts"] or []), spec["LeafNodeText"]] if text)


def ginkgo(log: Path, *flags: str) -> list[Spec]:
    """The specs that were attempted."""
    report = Path("report.json")
    report.unlink(missing_ok=True)
    # A test that cannot finish must not keep the others' results from being written.
    command = ["ginkgo", "--no-color", "-v", "--silence-skips", "--timeout=40m", "--label-filter=Conformance", f"--json-report={report}",
               "--output-dir=.", *flags, "bin/e2e.test", "--", f"--kubeconfig={Path('tests.conf').resolve()}", "--provider=skeleton",
               f"--kubectl-path={Path('bin/kubectl').absolute()}", "--disable-log-dump"]
    with open(log, "a") as output:
        subprocess.run(command, stdout=output, stderr=output, check=False)
    specs = json.loads(report.read_text())[0]["SpecReports"] if report.exists() else []
    return [spec for spec in specs if spec["LeafNodeType"] == "It" and (spec["NumAttempts"] or spec["State"] == "passed")]


def list_tests() -> None:
    def rank(spec: Spec) -> tuple[int, str, str]:
        file = spec["LeafNodeLocation"]["FileName"]
        place = next(index for index, pattern in enumerate(FIRST) if re.search(pattern, file))
        return len(FIRST) if re.search(LAST, file) else place, file, name_of(spec)

    specs = sorted(ginkgo(Path("dry-run.log"), "--dry-run"), key=rank)
    if not specs:
        sys.exit("e2e.test lists no conformance test; see dry-run.log")
    (results_dir() / "tests.tsv").write_text("".join(f"{name_of(spec)}\n" for spec in specs))


def namespaces_with_pods() -> set[str]:
    """The runtime's own record, because the tests delete their pods and events."""
    return set(subprocess.check_output([STEP, "namespaces-with-pods"], text=True).split())


def result_of(spec: Spec, way: str, namespaces: set[str], had_restarts: bool) -> Result:
    steps = " ".join(event.get("Message", "") for event in spec.get("SpecEvents", []))
    had_pods = not namespaces.isdisjoint(re.findall(r'Destroying namespace "([^"]+)"', steps))
    marks = [mark for mark, applies in (("pods", had_pods), ("restarts", had_restarts), ("two-nodes", HAS_TWO_NODES)) if applies]
    failure = " ".join(spec.get("Failure", {}).get("Message", "").split())[:200]
    verdict = {"passed": "PASS", "skipped": "SKIP"}.get(spec["State"], "FAIL")
    return Result(way, verdict, gateway_commit(), str(round(spec["RunTime"] / 1e9)), ",".join(marks), name_of(spec), failure)


def run_batch(way: str, tests: list[str]) -> None:
    log = results_dir() / f"{way}.log"
    needs_restarts = way == "gateways" and not any("restarts" in result.marks for result in results(way).values())
    restarts = subprocess.Popen([STEP, "restart-replicas"]) if needs_restarts else None
    # Go's expressions reject some of the escapes that re.escape writes.
    focus = ["--focus=" + re.sub(r"([][\\.+*?()|{}^$])", r"\\\1", test) + "$" for test in tests]
    specs = ginkgo(log, f"--procs={JOBS}", *focus)
    had_restarts = restarts is not None and restarts.poll() is not None
    if restarts and restarts.wait():
        sys.exit("the gateways did not restart")
    if not specs:
        sys.exit(f"no test of the batch ran; see {log}")
    subprocess.run([STEP, "check-cluster", way], check=True)
    namespaces = namespaces_with_pods()
    new = [result_of(spec, way, namespaces, had_restarts) for spec in specs]
    save(new)
    for result in new:
        print(result.verdict, f"{result.seconds:>4} s", result.test, flush=True)


def run(way: str) -> None:
    if not all_tests():
        list_tests()
    deadline = time.monotonic() + 60 * float(os.environ.get("MINUTES") or "inf")
    while (tests := pending(way)) and (way == "direct" or time.monotonic() < deadline):
        run_batch(way, tests[:BATCH_SIZE])


def report() -> None:
    if untried := unexplained_failures():
        sys.exit(f"{len(untried)} failed tests have not run without gateways: run the suite again, with the NODES of their failure")
    through, direct = results("gateways"), results("direct")
    counts: Counter[str] = Counter()
    for test in all_tests():
        result = through.get(test)
        if not result:
            outcome = f"did not run: {reason_not_to_run(test) or 'not reached'}"
        elif result.verdict == "PASS":
            outcome = "passed, with real pods" if "pods" in result.marks else "passed, without pods"
        elif result.verdict == "SKIP":
            outcome = f"did not run: {result.failure}"
        else:
            outcome = "failed only through the gateways" if direct[test].verdict == "PASS" else "failed either way"
            print(f"{outcome}: {test}: {result.failure}")
        counts[outcome] += 1
    for outcome, count in sorted(counts.items(), reverse=True):
        print(f"{count:>5}  {outcome}")
    print("commits:", *sorted({result.commit for result in through.values()}))
    passed, worse = counts["passed, with real pods"] + counts["passed, without pods"], counts["failed only through the gateways"]
    known = counts["failed either way"]
    with open(os.environ["SUMMARY"], "a") as summary:
        print("cluster", passed, worse, counts.total() - passed - worse - known, known, sep="\t", file=summary)
    sys.exit(bool(worse or not passed))


def main() -> None:
    flags = argparse.ArgumentParser(description=__doc__)
    flags.add_argument("action", choices=["has-pending", "run", "report"])
    flags.add_argument("way", nargs="?", choices=WAYS, default="gateways")
    args = flags.parse_args()
    if args.action == "has-pending":
        print("yes" if pending(args.way) or not all_tests() else "no")
    elif args.action == "run":
        run(args.way)
    else:
        report()


if __name__ == "__main__":
    main()
