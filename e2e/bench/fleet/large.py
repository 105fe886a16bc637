#!/usr/bin/env python3
"""Measures one gateway with the connections and watches of thousands of nodes. See ../load/light-nodes/README.md."""

import argparse
import hashlib
import json
import math
import os
import resource
import signal
import statistics
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

from harness.balanced import Steps
from harness.cluster import CURRENT_SHARE, WATCHES_PER_NODE, Driver, Row
from harness.comparison import in_turn, round_numbers
from harness.plane import Plane, PlaneError, part, until
from large_plane import APISERVER, GATEWAY, LargePlane
from large_report import baseline_comparisons, print_report
from large_roll import ROLL_SECONDS, TOKENS_FILE, WATCHES_PER_TOKEN, Roll
from large_seed import (
    APPLICATIONS,
    PODS_PER_NODE,
    VOLUMES_PER_POD,
    WITNESSES,
    large_data,
)

NODES_MAX = 10_000
# Their four watches each stay below an apiserver's 100 streams.
PROXIES_MAX = 20
WITNESSES_PER_SECOND = 5
SAMPLE_SECONDS, SETTLE_SECONDS = 0.2, 3
# Each phase after the join, with its steps and its least length in seconds. That of `rest` is an option.
PHASES: dict[str, tuple[Callable[[LargePlane], Steps], float | None]] = {
    "slices": (LargePlane.change_slices, 0),
    "rbac": (LargePlane.grant_reader, 10),
    "reload-gateway": (LargePlane.limit_reader, 10),
    "inspect-gateway": (LargePlane.inspect, 0),
    "rest": (lambda _: iter(()), None),
    "restart-gateway": (lambda servers: servers.roll([GATEWAY]), 15),
    "crash-gateway": (lambda servers: servers.crash_and_wait(GATEWAY), 15),
    "crash-apiserver": (lambda servers: servers.crash_and_wait(APISERVER), 25),
}
# It runs last, and only if it is named, because it gives the whole run a second apiserver and clients with tokens.
ROLL = "roll-apiservers"


def node_watches(args: argparse.Namespace) -> int:
    return WATCHES_PER_NODE + PODS_PER_NODE * VOLUMES_PER_POD + int(args.pod_certificates)


def seen_by_nodes(reports: list[Row], changed_at: dict[str, float], nodes: int) -> Row:
    counts, longest, receivers, arrived_at = (Counter[str]() for _ in range(4))
    for report in reports:
        counts.update(report["Counts"])
        longest |= report["Longest"]
        for version, arrival in report["Slices"].items():
            receivers[version] += arrival["Nodes"]
            arrived_at[version] = max(arrived_at[version], arrival["Last"])
    row: Row = {"seen": counts, "longest_ms": longest}
    delays = [round(arrived_at[version] - at) for version, at in changed_at.items() if receivers[version] == nodes]
    if changed_at:
        row["incomplete_changes"] = len(changed_at) - len(delays)
    if delays:
        row["to_last_node_ms"] = {"median": statistics.median(delays), "max": max(delays)}
    return row


def measure(servers: LargePlane, drivers: list[Driver], steps: Steps, at_least: float, args: argparse.Namespace) -> Row:
    """Takes steps and samples, until no step is left and the watches stay current."""
    plane, watches = servers.plane, args.nodes * node_watches(args) + args.tokens * WATCHES_PER_TOKEN
    servers.changed_at.clear()
    for driver in drivers:
        driver.send("calm")
    results_before, reviews_before = servers.cache_totals()
    cpu_before = {name: plane.cpu_seconds(name) for name in plane.processes}
    peak_mib: Counter[str] = Counter()
    reports: list[Row] = []
    elapsed = synced_after = done_after = blind = 0.0
    is_stepping, is_settled = True, False
    began = time.monotonic()
    while not is_settled and elapsed < at_least + args.patience:
        if is_stepping:
            is_stepping = next(steps, None) is not None
            done_after = time.monotonic() - began
        time.sleep(SAMPLE_SECONDS)
        servers.require_running()
        latest = [driver.report() for driver in drivers]
        reports += latest
        missing = watches - sum(report["Synced"] for report in latest)
        previous, elapsed = elapsed, time.monotonic() - began
        blind += (elapsed - previous) * missing / watches
        peak_mib |= servers.by_program(plane.resident_mib)
        if missing > (1 - CURRENT_SHARE) * watches:
            synced_after = elapsed
        is_settled = not is_stepping and elapsed >= max(at_least, synced_after + SETTLE_SECONDS, done_after + SETTLE_SECONDS)
    cpu = {name.partition("-")[0]: round(plane.cpu_seconds(name) - before, 2) for name, before in cpu_before.items()}
    mib = servers.by_program(plane.resident_mib)
    results, reviews = servers.cache_totals()
    return {
        "settled": is_settled, "seconds": round(elapsed, 1), "done_after": round(done_after, 1), "synced_after": round(synced_after, 1),
        "watches": watches, "missing": missing, "blind": round(blind, 1), "cpu": cpu, "mib": mib, "peak_mib": peak_mib,
        "cache": results - results_before, "reviews": reviews - reviews_before, **seen_by_nodes(reports, servers.changed_at, args.nodes),
    }


def measure_phases(servers: LargePlane, args: argparse.Namespace) -> Iterator[Row]:
    command = [part("light-nodes"), f"--server=127.0.0.1:{servers.port}", f"--apps={APPLICATIONS}",
               f"--volumes={VOLUMES_PER_POD}", f"--streaming={args.streaming}", f"--pod-certificates={args.pod_certificates}"]
    # The witnesses come first, and start the cache's feeds.
    witnesses = Driver(servers.plane, "witnesses", [*command, f"--nodes={WITNESSES}", f"--rate={WITNESSES_PER_SECOND}", "--leases"])
    until("the witnesses join", lambda: witnesses.report()["Synced"] == WITNESSES * node_watches(args), 120)
    others = args.nodes - WITNESSES
    command += [f"--first={WITNESSES}", f"--nodes={others}", f"--rate={args.rate}", f"--proxies={args.proxies_per_connection}"]
    roll = Roll(servers, args.tokens) if args.is_rolling else None
    if roll:
        command.append(f"--tokens={TOKENS_FILE}")
    drivers = [witnesses, Driver(servers.plane, "driver", command)]
    yield {"phase": "join", **measure(servers, drivers, iter(()), others / args.rate, args)}
    for phase, (start, at_least) in PHASES.items():
        if phase in (args.only or PHASES) and (servers.gateways or "gateway" not in phase):
            yield {"phase": phase, **measure(servers, drivers, start(servers), args.rest if at_least is None else at_least, args)}
    if roll:
        row = measure(servers, drivers, roll.steps(), ROLL_SECONDS, args)
        yield {"phase": ROLL, **row, **(roll.results(row["seen"]) if roll.returned_at else {})}


def require_open_files(args: argparse.Namespace) -> None:
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    # The clients' share, as in gateway/proxy/DESIGN.md, less a few connections for this script.
    allowed = (limit - min(limit // 8, 1024) - 32 - 8 * len(os.sched_getaffinity(0))) * 13 // 16 - 10
    needed = args.nodes + args.tokens + WITNESSES + math.ceil((args.nodes - WITNESSES) / args.proxies_per_connection)
    if needed > allowed:
        raise PlaneError(f"{args.nodes} nodes need {needed} connections, but `ulimit -Hn` of {limit} allows a gateway {allowed}:"
                         " raise that limit or --proxies-per-connection, or lower --nodes")


def binary_of(setup: str) -> str:
    if setup == "direct":
        return ""
    variable, default = ("SLUICE", "target/release/sluice") if setup == "front" else ("BASELINE", "")
    path = os.environ.get(variable, default)
    if not os.access(path, os.X_OK):
        raise PlaneError(f"cannot run {path!r} for the setup {setup}: set {variable} to a binary of Sluice")
    return os.path.abspath(path)


def parse_arguments() -> argparse.Namespace:
    flags = argparse.ArgumentParser(description=__doc__)
    flags.add_argument("setups", nargs="*", help="front, baseline or direct; default: front, and baseline if BASELINE is set")
    flags.add_argument("--rounds", type=int, default=3)
    flags.add_argument("--nodes", type=int, default=5000)
    flags.add_argument("--rate", type=int, default=50, help="nodes that join each second")
    flags.add_argument("--rest", type=int, default=120, help="seconds of the phase rest")
    flags.add_argument("--patience", type=int, default=180, help="seconds that a phase may take beyond its least length")
    flags.add_argument("--streaming", action="store_true", help="start with streaming lists, as nodes do since 1.35")
    flags.add_argument("--no-pod-certificates", dest="pod_certificates", action="store_false", help="as nodes before 1.37")
    flags.add_argument("--proxies-per-connection", type=int, default=1, help="nodes whose kube-proxies share a connection")
    flags.add_argument("--only", action="append", choices=["join", *PHASES, ROLL], help="can be repeated; join always runs")
    flags.add_argument("--tokens", type=int, default=500, help=f"clients with a token, in a run with {ROLL}")
    flags.add_argument("--seed-only", action="store_true", help="cache the objects of this size, and exit")
    args = flags.parse_args()
    if unknown := set(args.setups) - {"front", "baseline", "direct"}:
        flags.error(f"unknown setup {unknown.pop()}: use front, baseline or direct")
    if not WITNESSES < args.nodes <= NODES_MAX:
        flags.error(f"--nodes must be from {WITNESSES + 1} to {NODES_MAX}")
    if not 1 <= args.proxies_per_connection <= PROXIES_MAX:
        flags.error(f"--proxies-per-connection must be from 1 to {PROXIES_MAX}")
    if min(args.rounds, args.rate, args.rest, args.patience) < 1:
        flags.error("--rounds, --rate, --rest and --patience must be at least 1")
    args.setups = args.setups or (["baseline", "front"] if os.environ.get("BASELINE") else ["front"])
    args.is_rolling = ROLL in (args.only or [])
    if args.is_rolling and "direct" in args.setups:
        flags.error(f"{ROLL} needs a gateway: leave out the setup direct")
    args.tokens = args.tokens if args.is_rolling else 0
    return args


def main() -> None:
    args = parse_arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    if args.seed_only:
        large_data(args.nodes)
        return
    require_open_files(args)
    binaries = {setup: binary_of(setup) for setup in args.setups}
    digests = {setup: hashlib.sha256(Path(path).read_bytes()).hexdigest()[:12] for setup, path in binaries.items() if path}
    load = {name: getattr(args, name) for name in ("nodes", "rate", "streaming", "pod_certificates", "proxies_per_connection")}
    if args.is_rolling:
        load["tokens"] = args.tokens
    data = large_data(args.nodes)
    rows: list[Row] = []
    numbers = round_numbers(args.rounds, lambda: any(compared.is_noisy() for compared in baseline_comparisons(rows).values()))
    for setup in (setup for number in numbers for setup in in_turn(args.setups, number) if number < args.rounds or setup != "direct"):
        with Plane(binaries[setup]) as plane:
            for row in measure_phases(LargePlane(plane, data, args.is_rolling), args):
                rows.append({"setup": setup, **row, "load": load, "binary": digests.get(setup)})
                print(json.dumps(rows[-1]), flush=True)
                if not row["settled"]:
                    break
    print_report(rows)
    if any(row["setup"] == "front" and row.get("revoked_in_time") is False for row in rows):
        raise PlaneError("a watch that had lost its right got a change more than a minute after an apiserver had returned")


if __name__ == "__main__":
    try:
        main()
    except PlaneError as error:
        sys.exit(f"large: {error}")
