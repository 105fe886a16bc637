#!/usr/bin/env python3
"""Times batches of healthy requests, directly and through the site of `sluice init`. See ../README.md."""

import argparse
import http.client
import json
import os
import resource
import shutil
import signal
import statistics
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from fnmatch import fnmatch

from contents import APISERVER_FLAGS, CUSTOM, definition
from crowds import Crowd, Load, Step, Summary
from distance import Relay
from harness.plane import RBAC, Plane, PlaneError, free_port, until
from healthy_cases import CASES, CORE, NAMESPACE, Case
from mirror_pod import publish_memory_limit
from tokens import Tokens

DISTANT_SECONDS = 0.05
BATCH_SECONDS_MAX = 120
# That of a small control plane. With a known limit, the gateway protects the apiserver's memory.
APISERVER_MIB = 8192
# For the watch caches to receive what was stored before a batch.
SETTLE_SECONDS = 0.2
# A gateway is new for its first batch, and warm for its second.
AGES = ["new", "warm"]


@dataclass
class Row:
    verdict: str
    case: str
    gateway: str
    ratio: float
    direct_ms: float
    sluice_ms: float
    limit_ms: float
    failed: int
    # The statuses through the gateway, including those that were retried.
    codes: dict[str, int]
    batches_ms: dict[str, list[float]]


class Bench:
    """An apiserver, the account that sends the batches, and a site that no gateway has used."""

    def __init__(self, plane: Plane, is_distant: bool, has_second_apiserver: bool = False) -> None:
        self.plane = plane
        store = plane.start_store(is_metastore=False)
        relay = Relay(store) if is_distant else None
        self.api = plane.start_apiserver("apiserver", relay.port if relay else store, *APISERVER_FLAGS)
        # Their ports, by the names of their processes.
        self.apiservers = {"apiserver": self.api}
        if has_second_apiserver:
            self.apiservers["apiserver-2"] = plane.start_apiserver("apiserver-2", store, *APISERVER_FLAGS)
        for path, body in {
            "/apis/apiextensions.k8s.io/v1/customresourcedefinitions": definition("Workflow"),
            "/api/v1/namespaces": {"metadata": {"name": NAMESPACE}},
            f"{CORE}/serviceaccounts": {"metadata": {"name": "worker"}},
            f"{RBAC}clusterrolebindings": {"metadata": {"name": "worker"}, "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
                                           "subjects": [{"kind": "ServiceAccount", "namespace": NAMESPACE, "name": "worker"}]},
        }.items():
            plane.call(self.api, "POST", path, body)
        self.tokens = Tokens(plane, self.api)
        self.port = free_port()
        plane.init_site(list(self.apiservers.values()), self.port, free_port())
        plane.tune_site()
        until("the custom resource is served", lambda: plane.call(self.api, "GET", f"{CUSTOM}/workflows"), 60)
        if relay:
            relay.round_trip_seconds = DISTANT_SECONDS

    @contextmanager
    def new_gateway(self, overload_key: str = "") -> Iterator[int]:
        """It inherits no state, and takes no CPU from the direct batches. The key, a line of YAML, is added to its OverloadPolicy."""
        site = shutil.copytree(self.plane.dir / "site", self.plane.dir / "gateway")
        if overload_key:
            with open(site / "rules/overload.yaml", "a") as policy:
                policy.write(f"  {overload_key}\n")
        self.plane.start("gateway", self.plane.sluice, "run", f"--config={site}/sluice.yaml")
        self.plane.wait_ready("gateway", self.port)
        yield self.port
        self.plane.require_running("gateway")
        self.plane.stop("gateway", signal.SIGKILL)
        shutil.rmtree(site)

    def run(self, port: int, crowd: Crowd) -> Summary:
        return Load(self.plane, crowd.name, [port], BATCH_SECONDS_MAX, [crowd]).report()[crowd.name]

    def administer(self, step: Step, count: int) -> None:
        """Creates or deletes objects directly. Those that a batch has deleted, or failed to create, are not found."""
        if count:
            seen = self.run(self.api, Crowd("admin", [step], workers=90, certificate="admin", rounds=count, backs_off=False, is_batch=True))
            if seen["done"] + (seen["codes"].get("404", 0) if step.method == "DELETE" else 0) != count:
                raise PlaneError(f"{count} requests to {step.method} {step.path} got {seen['codes']}")

    def time_batches(self, case: Case, port: int) -> list[Summary]:
        """One for each age. Each begins with the same objects, and leaves none behind."""
        pause = 1 if case.is_polling else 0
        crowd = Crowd("batch", [case.step], case.clients, case.workers, self.tokens.of_account(NAMESPACE, "worker", case.clients),
                      spread=pause, pause=pause, rounds=case.requests, backs_off=False, reconnects=case.is_polling, is_batch=True)
        batches = []
        for _ in AGES:
            with self.objects(case, is_needed=case.step.method != "GET"):
                time.sleep(SETTLE_SECONDS)
                batches.append(self.run(port, crowd))
        return batches

    @contextmanager
    def objects(self, case: Case, is_needed: bool) -> Iterator[None]:
        if is_needed:
            self.administer(case.objects.create(), case.stored)
        yield
        if is_needed:
            self.administer(case.objects.delete(), case.requests if case.step.method == "POST" else case.stored)

    def measure(self, case: Case, rounds: int) -> Iterator[Row]:
        direct: list[Summary] = []
        through: list[Summary] = []
        # Reads change nothing, so all their batches share the objects.
        with self.objects(case, is_needed=case.step.method == "GET"):
            for number in range(rounds):
                if number % 2 == 0:
                    direct += self.time_batches(case, self.api)
                with self.new_gateway() as port:
                    through += self.time_batches(case, port)
                if number % 2 == 1:
                    direct += self.time_batches(case, self.api)
        for index, age in enumerate(AGES):
            yield judge(case, age, direct, through[index::len(AGES)])


def judge(case: Case, age: str, direct: list[Summary], through: list[Summary]) -> Row:
    def failures(batches: list[Summary]) -> int:
        return sum(case.requests - (seen["codes"].get("404", 0) if case.expects_not_found else seen["done"]) for seen in batches)

    def times(batches: list[Summary]) -> list[float]:
        return [seen["p50_ms"] if case.is_polling else round(seen["total_ms"], 1) for seen in batches]

    # The lower median leaves out the first direct batch, if that has had to warm the apiserver up.
    direct_ms, sluice_ms = statistics.median_low(times(direct)), statistics.median(times(through))
    limit_ms = round(case.limit_ms(direct_ms), 1)
    verdict = "fails directly" if failures(direct) else "fails" if failures(through) else "slow" if sluice_ms > limit_ms else "ok"
    codes = sum((Counter(seen["codes"]) for seen in through), Counter[str]())
    return Row(verdict, case.name, age, round(sluice_ms / max(direct_ms, 1), 2), direct_ms, sluice_ms, limit_ms, failures(through),
               dict(codes), {"direct": times(direct), "sluice": times(through)})


def print_table(rows: list[Row]) -> None:
    print("\n| Case | Gateway | Direct, ms | Sluice, ms | Limit, ms | Ratio | Failed | Verdict |\n" + "| --- " * 8 + "|")
    for row in sorted(rows, key=lambda row: -row.ratio):
        print(f"| {row.case:36} | {row.gateway:4} | {row.direct_ms:6.0f} | {row.sluice_ms:6.0f} | {row.limit_ms:6.0f} | {row.ratio:6.2f} "
              f"| {row.failed:4} | {row.verdict} |")


def main() -> int:
    names = [case.name for case in CASES]
    flags = argparse.ArgumentParser(description=__doc__)
    flags.add_argument("cases", nargs="*", default=names, metavar="CASE", help=f"a name or a pattern such as 'distant-*': {', '.join(names)}")
    flags.add_argument("--rounds", type=int, default=3)
    args = flags.parse_args()
    if unknown := [pattern for pattern in args.cases if not any(fnmatch(name, pattern) for name in names)]:
        flags.error(f"no case matches {unknown[0]}: use {', '.join(names)}")
    if args.rounds < 1:
        flags.error("--rounds must be at least 1")
    sluice = os.path.abspath(os.environ.get("SLUICE", "target/release/sluice"))
    if not os.access(sluice, os.X_OK):
        flags.error(f"{sluice} is not a program: run make build, or set SLUICE")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    _, descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, descriptors))
    chosen = [case for case in CASES if any(fnmatch(case.name, pattern) for pattern in args.cases)]
    rows: list[Row] = []
    for is_distant in sorted({case.is_distant for case in chosen}):
        with Plane(sluice) as plane:
            bench = Bench(plane, is_distant)
            publish_memory_limit(plane, bench.api, APISERVER_MIB)
            for row in (row for case in chosen if case.is_distant == is_distant for row in bench.measure(case, args.rounds)):
                rows.append(row)
                print(json.dumps(asdict(row)), flush=True)
    print_table(rows)
    return 0 if all(row.verdict == "ok" for row in rows) else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (PlaneError, http.client.HTTPException, subprocess.SubprocessError) as failure:
        sys.exit(f"requests: {failure}")
