#!/usr/bin/env python3
"""Times batches of healthy requests, directly and through the site of `sluice init`. See ../README.md."""

import argparse
import http.client
import json
import math
import resource
import shutil
import signal
import statistics
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, field, replace
from fnmatch import fnmatch
from functools import cache

from contents import APISERVER_FLAGS, CUSTOM, definition
from crowds import Crowd, Load, Step, Summary
from distance import Relay
from harness.comparison import (
    Comparison,
    binaries,
    format_spread,
    in_turn,
    print_comparisons,
    rounds_max,
    spread,
)
from harness.plane import RBAC, Plane, PlaneError, free_port, until
from healthy_cases import CASES, CORE, NAMESPACE, SHARED_OBJECT, Case
from mirror_pod import publish_memory_limit
from slow_webhook import slow_webhook
from tokens import Tokens

DISTANT_SECONDS = 0.05
BATCH_SECONDS_MAX = 240
# That of a small control plane. With a known limit, the gateway protects the apiserver's memory.
APISERVER_MIB = 8192
# For the watch caches to receive what was stored before a batch.
SETTLE_SECONDS = 0.2
# A gateway is new for its first batch, and warm for its second.
AGES = ["new", "warm"]


@dataclass
class Row:
    """The figures of the direct side are None if it was left out."""

    verdict: str
    case: str
    gateway: str
    ratio: float | None
    direct_ms: float | None
    sluice_ms: float
    limit_ms: float | None
    failed: int
    # The statuses through the gateway, including those that were retried.
    codes: dict[str, int]
    batches_ms: dict[str, list[float]]


@dataclass
class Rounds:
    """What has been measured of one case."""

    case: Case
    # For each side and round, the batch of each age.
    batches: dict[str, list[list[Summary]]] = field(default_factory=lambda: defaultdict(list))
    # How long the last round took for the gateways.
    seconds: float = 0

    def count(self) -> int:
        return len(self.batches["sluice"])

    def of(self, side: str, age: str) -> list[Summary]:
        """No gateway ages on the direct side, so all its batches count."""
        return [seen for batches in self.batches[side] for its_age, seen in zip(AGES, batches) if side == "direct" or its_age == age]

    def times(self, side: str, age: str) -> list[float]:
        return [round(seen["p50_ms"] if self.case.is_polling else seen["total_ms"], 2) for seen in self.of(side, age)]

    def failures(self, side: str, age: str) -> int:
        expected = self.case.requests * len(self.case.steps())
        return sum(expected - (seen["codes"].get("404", 0) if self.case.expects_not_found else seen["done"]) for seen in self.of(side, age))

    def comparisons(self) -> dict[str, Comparison]:
        return {f"{self.case.name}, {age}": Comparison(self.times("sluice", age), self.times("baseline", age))
                for age in ages(self.case) if self.batches["baseline"]}

    def needs_more(self, count_max: int) -> bool:
        return self.count() < count_max and any(compared.is_noisy() for compared in self.comparisons().values())


def ages(case: Case) -> list[str]:
    return AGES[:1] if case.is_long else AGES


class Bench:
    """An apiserver, the account that sends the batches, and a site that no gateway has used."""

    def __init__(self, plane: Plane, is_distant: bool, has_second_apiserver: bool = False, baseline: str = "") -> None:
        self.plane = plane
        # The binary and the site of each side that has a gateway.
        self.builds = {"sluice": (plane.sluice, "site")}
        store = plane.start_store(is_metastore=False)
        self.relay = Relay(store) if is_distant else None
        self.api = plane.start_apiserver("apiserver", self.relay.port if self.relay else store, *APISERVER_FLAGS)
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
        if baseline:
            plane.init_site(list(self.apiservers.values()), self.port, free_port(), baseline)
            plane.tune_site()
            (plane.dir / "site").rename(plane.dir / "baseline-site")
            self.builds["baseline"] = (baseline, "baseline-site")
        plane.init_site(list(self.apiservers.values()), self.port, free_port())
        plane.tune_site()
        until("the custom resource is served", lambda: plane.call(self.api, "GET", f"{CUSTOM}/workflows"), 60)
        self.set_distance(DISTANT_SECONDS)

    def set_distance(self, seconds: float) -> None:
        if self.relay:
            self.relay.round_trip_seconds = seconds

    @contextmanager
    def new_gateway(self, overload_key: str = "", side: str = "sluice") -> Iterator[int]:
        """It inherits no state, and takes no CPU from the direct batches. The key, a line of YAML, is added to its OverloadPolicy."""
        binary, template = self.builds[side]
        site = shutil.copytree(self.plane.dir / template, self.plane.dir / "gateway")
        if overload_key:
            with open(site / "rules/overload.yaml", "a") as policy:
                policy.write(f"  {overload_key}\n")
        self.plane.start("gateway", binary, "run", f"--config={site}/sluice.yaml")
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
            # Many large deletions at once can time out with a distant etcd.
            self.set_distance(0)
            seen = self.run(self.api, Crowd("admin", [step], workers=90, certificate="admin", rounds=count, backs_off=False, is_batch=True))
            self.set_distance(DISTANT_SECONDS)
            if seen["done"] + (seen["codes"].get("404", 0) if step.method == "DELETE" else 0) != count:
                raise PlaneError(f"{count} requests to {step.method} {step.path} got {seen['codes']}")

    def time_batches(self, case: Case, port: int) -> list[Summary]:
        """One for each age. Each begins with the same objects, and leaves none behind."""
        pause = 1 if case.is_polling else 0
        crowd = Crowd("batch", case.steps(), case.clients, case.workers, self.tokens.of_account(NAMESPACE, "worker", case.clients), spread=pause,
                      pause=pause, rounds=case.requests, backs_off=False, reconnects=case.is_polling, is_batch=True, persists=case.is_long)
        batches = []
        for _ in ages(case):
            with self.objects(case, is_needed=case.step.method != "GET"), ExitStack() as webhook:
                if case.prelude and self.run(port, replace(crowd, steps=[case.prelude], clients=1, rounds=2))["failed"]:
                    raise PlaneError(f"the writes before the batch of {case.name} have failed")
                if case.webhook_seconds:
                    webhook.enter_context(slow_webhook(self.plane, self.api, case.webhook_seconds, SHARED_OBJECT))
                time.sleep(SETTLE_SECONDS)
                batches.append(self.run(port, crowd))
        return batches

    @contextmanager
    def objects(self, case: Case, is_needed: bool) -> Iterator[None]:
        if is_needed:
            self.administer(case.objects.create(), case.stored)
        yield
        if is_needed:
            self.administer(case.objects.delete_at_once(), case.requests if case.step.method == "POST" else case.stored)

    def measure(self, rounds: Rounds, sides: list[str], continues: Callable[[], bool]) -> None:
        """Adds rounds for as long as `continues` says so."""
        case = rounds.case
        # Reads change nothing, so all their batches share the objects.
        with self.objects(case, is_needed=case.step.method == "GET"):
            while continues():
                order = in_turn(sides, rounds.count())
                rounds.seconds = 0
                for side in order:
                    if side == "direct":
                        rounds.batches[side].append(self.time_batches(case, self.api))
                        continue
                    began = time.monotonic()
                    with self.new_gateway(side=side) as port:
                        rounds.batches[side].append(self.time_batches(case, port))
                    rounds.seconds += time.monotonic() - began


def judge(rounds: Rounds, age: str) -> Row:
    times = {side: found for side in ("direct", "sluice", "baseline") if (found := rounds.times(side, age))}
    codes = sum((Counter(seen["codes"]) for seen in rounds.of("sluice", age)), Counter[str]())
    row = Row(verdict="ok", case=rounds.case.name, gateway=age, ratio=None, direct_ms=None, sluice_ms=statistics.median(times["sluice"]),
              limit_ms=None, failed=rounds.failures("sluice", age), codes=dict(codes), batches_ms=times)
    if "direct" in times:
        # The lower median leaves out the first direct batch, if that has had to warm the apiserver up.
        row.direct_ms = statistics.median_low(times["direct"])
        row.ratio = round(row.sluice_ms / max(row.direct_ms, 1), 2)
        row.limit_ms = round(rounds.case.limit_ms(row.direct_ms), 1)
    if rounds.failures("direct", age):
        row.verdict = "fails directly"
    elif row.failed:
        row.verdict = "fails"
    elif rounds.failures("baseline", age):
        row.verdict = "baseline fails"
    elif row.limit_ms and row.sluice_ms > row.limit_ms:
        row.verdict = "slow"
    return row


def print_progress(rounds: Rounds) -> None:
    """An interrupted run has no other output."""
    for age in ages(rounds.case):
        row = judge(rounds, age)
        medians = ", ".join(f"{side} {statistics.median(times):.1f} ms" for side, times in row.batches_ms.items())
        print(f"{row.case}, {age}, after round {rounds.count()}: {medians}; {row.failed} failed", file=sys.stderr)


def print_table(rows: list[Row]) -> None:
    print("\n| Case | Gateway | Direct, ms | Sluice, ms | Limit, ms | Ratio | Spread | Failed | Verdict |\n" + "| --- " * 9 + "|")
    for row in sorted(rows, key=lambda row: -(row.ratio or 0)):
        print(f"| {row.case:36} | {row.gateway:4} | {row.direct_ms:6.0f} | {row.sluice_ms:6.0f} | {row.limit_ms:6.0f} | {row.ratio:6.2f} "
              f"| {format_spread(spread(row.batches_ms['sluice'])):>7} | {row.failed:4} | {row.verdict} |")


def parse_arguments() -> argparse.Namespace:
    names = [case.name for case in CASES]
    flags = argparse.ArgumentParser(description=__doc__)
    flags.add_argument("cases", nargs="*", default=names, metavar="CASE", help=f"a name or a pattern such as 'distant-*': {', '.join(names)}")
    flags.add_argument("--skip", action="append", default=[], metavar="CASE", help="leave these out; can be repeated")
    flags.add_argument("--rounds", type=int, default=3)
    flags.add_argument("--no-direct", dest="has_direct", action="store_false", help="compare only with BASELINE")
    flags.add_argument("--minutes", type=float, default=math.inf, help="noisy rows get further rounds only until the run has taken so long")
    args = flags.parse_args()
    if unknown := [pattern for pattern in args.cases + args.skip if not any(fnmatch(name, pattern) for name in names)]:
        flags.error(f"no case matches {unknown[0]}: use {', '.join(names)}")
    if args.rounds < 1:
        flags.error("--rounds must be at least 1")
    args.binaries = binaries()
    if not args.has_direct and "baseline" not in args.binaries:
        flags.error("--no-direct leaves nothing to compare with: set BASELINE")
    args.cases = [case for case in CASES if any(fnmatch(case.name, pattern) for pattern in args.cases)
                  and not any(fnmatch(case.name, pattern) for pattern in args.skip)]
    if not args.cases:
        flags.error("--skip leaves no case")
    return args


def measure_cases(args: argparse.Namespace) -> list[Rounds]:
    """Every case gets its rounds first. The noisy ones then share the time that is left."""
    deadline = time.monotonic() + 60 * args.minutes
    count_max = rounds_max(args.rounds)
    gateways = list(args.binaries)
    measured = [Rounds(case) for case in args.cases]
    with ExitStack() as planes:
        @cache
        def bench_of(is_distant: bool) -> Bench:
            bench = Bench(planes.enter_context(Plane(args.binaries["sluice"])), is_distant, baseline=args.binaries.get("baseline", ""))
            publish_memory_limit(bench.plane, bench.api, APISERVER_MIB)
            return bench

        def measure_first(rounds: Rounds) -> None:
            sides = ["direct", *gateways] if args.has_direct else gateways
            bench_of(rounds.case.is_distant).measure(rounds, sides, lambda: rounds.count() < args.rounds)
            print_progress(rounds)

        def repeat(rounds: Rounds, seconds: float) -> None:
            end = time.monotonic() + seconds
            if rounds.seconds < seconds:
                bench_of(rounds.case.is_distant).measure(
                    rounds, gateways, lambda: rounds.needs_more(count_max) and time.monotonic() + rounds.seconds < end)
                print_progress(rounds)

        for rounds in measured:
            measure_first(rounds)
        # The quickest come first, and leave what they do not need to the others.
        noisy = sorted((rounds for rounds in measured if rounds.needs_more(count_max)), key=lambda rounds: rounds.seconds)
        for done, rounds in enumerate(noisy):
            left = deadline - time.monotonic()
            # Where an equal share is too short for a round, some cases still get one.
            repeat(rounds, min(left, max(left / (len(noisy) - done), 1.5 * rounds.seconds)))
    return measured


def main() -> int:
    args = parse_arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    _, descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, descriptors))
    measured = measure_cases(args)
    rows = [judge(rounds, age) for rounds in measured for age in ages(rounds.case)]
    for row in rows:
        print(json.dumps(asdict(row)))
    if args.has_direct:
        print_table(rows)
    comparisons = {f"{name}: ms": compared for rounds in measured for name, compared in rounds.comparisons().items()}
    if comparisons:
        print_comparisons(comparisons)
    missed = [f"{row.case}, {row.gateway} ({row.verdict})" for row in rows if row.verdict != "ok"]
    if missed:
        print(f"\nThese miss their objective: {'; '.join(missed)}")
    return 0 if not missed and all(compared.verdict() in ("same", "better") for compared in comparisons.values()) else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (PlaneError, http.client.HTTPException, subprocess.SubprocessError) as failure:
        sys.exit(f"requests: {failure}")
