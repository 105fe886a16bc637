#!/usr/bin/env python3
"""Times healthy loads that nearly fill an apiserver's memory, directly and through new gateways. See README.md."""

import argparse
import http.client
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from dataclasses import asdict, dataclass

from contents import CUSTOM, definition, pod, random_text, workflow
from crowds import Crowd, Step, patch, post
from harness.plane import Plane, PlaneError, until
from healthy import Bench
from healthy_cases import CORE, NAMESPACE
from memory import STATUS_STEPS, restart, run_sampled, wait_for_reading
from mirror_pod import publish_memory_limit
from servers import set_memory_mode

GATEWAY_COUNTS = (1, 3)
RATIO_MAX = 1.3
APPLICATIONS = 1000
PODS = 5000
DEFINITIONS = 300
WORKFLOWS = f"{CUSTOM}/namespaces/{NAMESPACE}/workflows"


@dataclass
class Row:
    verdict: str
    case: str
    gateways: int
    ratio: float
    total_ms: float
    failed: int
    rejected: int
    # The writes that have waited for memory.
    delayed: int
    peak_mib: int
    limit_mib: int


def crowd_of(bench: Bench, steps: list[Step], rounds: int, clients: int = 1, workers: int = 1) -> Crowd:
    return Crowd("writer", steps, clients, workers, bench.tokens.of_account(NAMESPACE, "worker", clients), rounds=rounds, backs_off=False, is_batch=True)


def sync(bench: Bench) -> Crowd:
    """As Argo CD does, ten workers patch each application once. Those are older than the apiserver."""
    bench.administer(post(WORKFLOWS, workflow("item-{round}", steps=STATUS_STEPS)), APPLICATIONS)
    restart(bench, "apiserver")
    empty_list = f"{CUSTOM}/namespaces/empty/workflows?resourceVersion=0"
    until("the apiserver has loaded the applications", lambda: bench.plane.call(bench.api, "GET", empty_list), 180, 0.25)
    counted = f'resource="workflows"}} {APPLICATIONS}\n'.encode()
    until("the apiserver has counted them", lambda: counted in bench.plane.call(bench.api, "GET", "/metrics"), 300, 2)
    return crowd_of(bench, [patch(WORKFLOWS + "/item-{round}", {"spec": {"revision": random_text(40)}})], APPLICATIONS, workers=10)


def rollout(bench: Bench) -> Crowd:
    """Each pod is created, and then gets the three statuses that a kubelet reports."""
    statuses = [patch(CORE + "/pods/pod-{round}/status", {"status": {"message": step}}) for step in ("pulling", "started", "ready")]
    return crowd_of(bench, [post(f"{CORE}/pods", pod(), modulo=100), *statuses], PODS, clients=20)


def upgrade(bench: Bench) -> Crowd:
    """An operator's new release adds definitions of 25 kB."""
    options = {f"key{number}": {"type": "string"} for number in range(6)}
    sections = {f"field{number}": {"type": "object", "description": random_text(200), "properties": options} for number in range(55)}
    step = post("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition("Thing{round}", sections))
    return crowd_of(bench, [step], DEFINITIONS, workers=5)


CASES: dict[str, Callable[[Bench], Crowd]] = {"sync": sync, "rollout": rollout, "upgrade": upgrade}


def measure(sluice: str, case: str, gateways: int, percent: int, direct: Row | None) -> Row:
    """Each run has new servers. The direct one comes first, because the limit follows from its peak."""
    with Plane(sluice) as plane:
        bench = Bench(plane, is_distant=False)
        crowd = CASES[case](bench)
        if direct:
            publish_memory_limit(plane, bench.api, direct.limit_mib)
            set_memory_mode(plane, "enforce")
        ports = {name: plane.start_site_copy(name, is_single=gateways == 1) for name in (f"gateway-{number}" for number in range(gateways))}
        for name, port in ports.items():
            plane.wait_ready(name, port)
            wait_for_reading(plane, name)
        seen, peak_mib = run_sampled(plane, list(ports.values()) or [bench.api], crowd)
        delayed = sum(delayed_writes(plane, name) for name in ports)
    failed = crowd.rounds * len(crowd.steps) - seen["done"]
    rejected = seen["codes"].get("429", 0)
    ratio = round(seen["total_ms"] / direct.total_ms, 2) if direct else 1
    verdict = "fails" if failed else "rejected" if rejected else "slow" if ratio > RATIO_MAX else "ok"
    limit_mib = direct.limit_mib if direct else round(100 * peak_mib / percent)
    return Row(verdict, case, gateways, ratio, round(seen["total_ms"]), failed, rejected, delayed, peak_mib, limit_mib)


def delayed_writes(plane: Plane, gateway: str) -> int:
    status = plane.run(plane.sluice, "overload", "--output=json", f"--kubeconfig={gateway}/admin.kubeconfig")
    return sum(policy["memory"]["delayed"] for policy in json.loads(status)["items"])


def main() -> int:
    flags = argparse.ArgumentParser(description=__doc__)
    flags.add_argument("cases", nargs="*", default=list(CASES), metavar="CASE", help=", ".join(CASES))
    flags.add_argument("--percent", type=int, default=80, help="the direct peak as a share of the limit; default: %(default)s")
    args = flags.parse_args()
    if unknown := set(args.cases) - set(CASES):
        flags.error(f"unknown case {unknown.pop()}: use {', '.join(CASES)}")
    if not 1 <= args.percent <= 100:
        flags.error("--percent must be between 1 and 100")
    sluice = os.path.abspath(os.environ.get("SLUICE", "target/release/sluice"))
    if not os.access(sluice, os.X_OK):
        flags.error(f"{sluice} is not a program: run make build, or set SLUICE")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    verdicts = set()
    for case in args.cases:
        direct = None
        for gateways in (0, *GATEWAY_COUNTS):
            row = measure(sluice, case, gateways, args.percent, direct)
            direct = direct or row
            verdicts.add(row.verdict)
            print(json.dumps(asdict(row)), flush=True)
    return 0 if verdicts == {"ok"} else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (PlaneError, http.client.HTTPException, subprocess.SubprocessError) as failure:
        sys.exit(f"peaks: {failure}")
