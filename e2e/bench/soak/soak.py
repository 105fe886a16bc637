#!/usr/bin/env python3
"""Runs two gateways under churn and seeded faults, and compares what clients see with etcd's history. See README.md."""

import argparse
import hashlib
import itertools
import json
import os
import signal
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from harness.balanced import APISERVERS, GATEWAYS
from harness.plane import Plane, PlaneError
from soak_actors import CHECKS, Actors, Tally
from soak_alarms import Alarms
from soak_churn import CRDS, Churn, definition
from soak_clients import Clients
from soak_faults import GROUPS, Faults
from soak_history import KINDS, NAMESPACE, SELECTORS, History, collection
from soak_levels import Levels
from soak_plane import INTERRUPTIONS, RESTARTED, ROUTES, SoakPlane, unmount

HERE = Path(__file__).resolve().parent
# Caches and windows are still filling in a shorter run.
LEVEL_MINUTES_MIN = 20
# A full disk loses audit events, and the status reports that for ten minutes.
RECOVERY_SECONDS = 660
# The status keeps this line for 15 minutes after the last failure, so the bin's counters are checked instead.
PAST_BIN_FAILURE = "the recycle bin of prod did not save a deletion"
BIN_SECONDS = 10
SABOTAGE_MINUTES = 2


class Soak:
    def __init__(self, servers: SoakPlane, seed: int, is_sabotaged: bool) -> None:
        self.servers, self.is_sabotaged, self.tally = servers, is_sabotaged, Tally()
        # The clients go on after the trouble has ended, to show that everything recovers.
        self.load, self.trouble = Actors(seed, self.tally), Actors(seed, self.tally)
        self.history = History(servers, self.tally)
        self.clients = Clients(self.history, is_sabotaged)
        self.churn = Churn(servers, self.tally, is_sabotaged)
        self.faults = Faults(self.history, self.trouble.stopping)
        self.alarms = Alarms(self.faults)
        self.levels = Levels(servers, self.tally)

    def create_resources(self) -> None:
        plane, port = self.servers.plane, self.servers.ports[APISERVERS[0]]
        plane.call(port, "POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
        plane.call(port, "POST", CRDS, definition("widgets", "Widget", "soak.example.com"))
        plane.wait_exists(port, collection("widgets"))
        if self.is_sabotaged:
            self.servers.grant("outsiders")
            self.alarms.sabotage()

    def start_actors(self) -> None:
        load, clients, churn = self.load, self.clients, self.churn
        load.start("history", 0.3, lambda _: self.history.follow())
        load.start("judge", 2, lambda _: self.history.judge())
        load.start("supervisor", 2, lambda _: self.faults.restart_exited())
        for resource in KINDS:
            load.start(f"writer of {resource}", 0.5, partial(clients.write, resource))
        for informer in itertools.product(ROUTES, KINDS, SELECTORS):
            load.start(f"informer {informer}", 2, partial(clients.inform, informer))
        for interval, step in [(10, clients.burst), (1, churn.read_without_rights), (4, churn.tenant), (0.5, churn.node), (4, churn.operator), (1, churn.sweep)]:
            load.start(step.__name__, interval, step)
        self.trouble.start("levels", 5 if self.is_sabotaged else 30, lambda _: self.levels.sample())
        self.trouble.start("administrator", 5, churn.administer)
        for interval, group in {} if self.is_sabotaged else GROUPS.items():
            self.trouble.start(f"faults every {interval} s", interval, partial(self.faults.cause, group))

    def expect_within(self, seconds: float, problem: Callable[[], object]) -> None:
        deadline = time.monotonic() + (5 if self.is_sabotaged else seconds)
        while (found := problem()) and time.monotonic() < deadline:
            time.sleep(3)
        self.tally.expect("recovery", not found, str(found))

    def bin_counts(self, gateway: str) -> list[float]:
        lines = self.servers.get(gateway, "/metrics").splitlines()
        return [sum(float(line.split()[-1]) for line in lines if line.startswith(f"sluice_bin_{name}_total")) for name in ("saved_objects", "failures")]

    def status_problem(self, gateway: str) -> str | None:
        try:
            saved_before, failures_before = self.bin_counts(gateway)
            time.sleep(BIN_SECONDS)
            saved, failures = self.bin_counts(gateway)
            sections = json.loads(self.servers.get(gateway, "/admin/v1/status"))["sections"]
        except INTERRUPTIONS as error:
            return f"{gateway}: {error}"
        problems = [line["text"] for section in sections for line in section["lines"]
                    if line["needsAttention"] and not line["text"].startswith(PAST_BIN_FAILURE)]
        if saved == saved_before or failures > failures_before:
            problems.append("the recycle bin does not save every deletion")
        return f"{gateway}: {problems}" if problems else None

    def judge_recovery(self) -> None:
        if self.is_sabotaged:
            self.faults.held.add(RESTARTED)
            self.faults.send([RESTARTED], signal.SIGKILL)
        for gateway in GATEWAYS:
            self.expect_within(RECOVERY_SECONDS, partial(self.status_problem, gateway))
            self.tally.expect("recovery", "panicked" not in (self.servers.plane.dir / f"{gateway}.log").read_text(), f"{gateway} has panicked")
        self.expect_within(60, partial(self.clients.behind, self.history.revision))
        claimed = self.history.highest_claimed
        self.expect_within(30, lambda: self.history.revision < claimed and f"a client saw revision {claimed}, which etcd has not reached")
        applied = set(self.clients.rejected_writes) & set(self.history.revision_of_write)
        self.tally.expect("once", not applied, f"these writes were rejected, and applied: {sorted(applied)}")

    def run(self, minutes: float) -> bool:
        self.create_resources()
        for gateway in GATEWAYS:
            self.load.start(f"alarms of {gateway}", 2, partial(self.alarms.sample, gateway))
        if minutes >= LEVEL_MINUTES_MIN:
            self.levels.fill_profiles()
        self.start_actors()
        time.sleep(60 * minutes)
        self.trouble.finish()
        self.tally.log("the faults have ended")
        self.judge_recovery()
        judges_levels = self.is_sabotaged or minutes >= LEVEL_MINUTES_MIN
        if judges_levels:
            self.levels.judge()
        tally = self.tally
        tally.log(", ".join(f"{count} {what}" for what, count in sorted(self.servers.counts.items())))
        for check in CHECKS:
            print(f"{check:<9} {tally.checked[check]:>7} checked {tally.failed[check]:>6} failed", flush=True)
        if self.is_sabotaged:
            return set(tally.failed) == set(CHECKS)
        for what in ("responses from the cache", "consistent reads from the cache", "trips", "faults"):
            tally.expect("harness", self.servers.counts[what], f"the run had no {what}")
        return not tally.failed and all(tally.checked[check] for check in CHECKS if judges_levels or check != "level")


def run_soak(sluice: str, seed: int, minutes: float, is_sabotaged: bool) -> bool:
    with Plane(sluice) as plane:
        try:
            soak = Soak(SoakPlane(plane), seed, is_sabotaged)
            try:
                return soak.run(minutes)
            finally:
                soak.load.stopping.set()
                soak.trouble.finish()
                # The supervisor must not start a process after the plane has stopped the others.
                soak.faults.held.update(plane.processes)
                # Informers wait for their watches, but the others would still write files.
                soak.load.finish(seconds=10)
        finally:
            unmount(plane)


def parse_arguments() -> argparse.Namespace:
    flags = argparse.ArgumentParser(description=__doc__)
    flags.add_argument("--seeds", type=int, nargs="+", default=[1, 2], help="one run for each")
    flags.add_argument("--minutes", type=float, default=60, help="of faults in each run")
    flags.add_argument("--sabotage", action="store_true", help="break every promise on purpose, and fail unless every check notices")
    flags.add_argument("--results", type=Path, default=HERE.parents[2] / "target/soak", help="notes the runs that passed, which are not repeated")
    return flags.parse_args()


def main() -> None:
    args = parse_arguments()
    sluice = os.path.abspath(os.environ.get("SLUICE", "target/release/sluice"))
    if not os.access(sluice, os.X_OK):
        raise PlaneError(f"cannot run {sluice}: run make build, or set SLUICE")
    if "SOAK_HAS_MOUNTS" not in os.environ:
        as_root = ["--map-root-user"] if os.getuid() else []
        os.execvpe("unshare", ["unshare", "--mount", *as_root, sys.executable, *sys.argv], {**os.environ, "SOAK_HAS_MOUNTS": "1"})
    # One live block keeps a whole huge page resident, so the size would mostly measure the allocator.
    huge_pages = os.environ.setdefault("MIMALLOC_ALLOW_THP", "0")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    if args.sabotage:
        if not run_soak(sluice, args.seeds[0], SABOTAGE_MINUTES, is_sabotaged=True):
            raise PlaneError("a check did not notice its sabotage, or the harness failed")
        print("every check noticed its sabotage")
        return
    inputs = [Path(sluice), *sorted(HERE.glob("*.py")), *sorted(HERE.glob("harness/*.py"))]
    digest = hashlib.sha256(b"".join(file.read_bytes() for file in inputs) + huge_pages.encode()).hexdigest()[:12]
    args.results.mkdir(parents=True, exist_ok=True)
    for seed in args.seeds:
        passed = args.results / f"{digest}-seed-{seed}-{args.minutes:g}-minutes"
        if not passed.exists() and not run_soak(sluice, seed, args.minutes, is_sabotaged=False):
            raise PlaneError(f"seed {seed} failed; KEEP=1 keeps the logs")
        passed.touch()
        print(f"seed {seed} passed; remove {passed} to run it again", flush=True)


if __name__ == "__main__":
    try:
        main()
    except PlaneError as error:
        sys.exit(f"soak: {error}")
