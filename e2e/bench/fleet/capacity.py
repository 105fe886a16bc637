#!/usr/bin/env python3
"""Tests whether this machine holds a cluster of a given size, with and without Sluice. See README.md."""

import argparse
import collections
import http.client
import json
import os
import signal
import sys
import time

from cluster import SETUPS, Cluster, Nodes
from plane import Plane, PlaneError, part

DEFAULT_SIZES = [("direct", 1400), ("front", 2500), ("leases", 4000)]
JOINS_PER_SECOND = 25
# Renewals are timed at these nodes, in a process of their own: the large one delays its own requests.
TIMED_NODES = 100
DEPLOYMENTS, DEPLOYMENT_INTERVAL_SECONDS = 6, 10
# Longer than the controller manager's grace period, so that a silent node turns NotReady.
RESTART_SECONDS = 75
NOT_READY_EVENTS = "/api/v1/events?fieldSelector=involvedObject.kind%3DNode,reason%3DNodeNotReady"

# The objectives. The first is Kubernetes' own for API calls.
LEASE_P99_MS_MAX = 1000
POD_START_SECONDS_MAX = 15
RECOVERY_SECONDS_MAX = 60


def missed_while_pods_start(cluster: Cluster, nodes: Nodes, timed: Nodes, interval: float) -> list[str]:
    timed.report()
    seconds = DEPLOYMENTS * interval
    try:
        row = cluster.measure("pods", nodes, seconds, seconds, lambda: cluster.deploy(DEPLOYMENTS, interval),
                              lambda: cluster.has_ready_pods(DEPLOYMENTS), after_action=POD_START_SECONDS_MAX)
    except (OSError, http.client.HTTPException) as error:
        return [f"an application could not be created: {error}"]
    p99 = cluster.record("renewals", timed.report()).get("lease_p99_ms")
    missed = []
    if p99 is None:
        missed.append("no Lease was renewed")
    elif p99 > LEASE_P99_MS_MAX:
        missed.append(f"lease p99 {p99:.0f} ms")
    if row["settled_after"] is None:
        missed.append("pods or their watches start late")
    return missed


def missed_after_kill(cluster: Cluster, nodes: Nodes, servers: list[str], seconds: float) -> list[str]:
    leader = cluster.replicas.leader() if cluster.replicas and "gateway" in servers else None

    def kill() -> None:
        if leader:
            # It stays down, or it would take the lead again before its lease expires.
            cluster.plane.processes[leader].kill()
        cluster.plane.kill_and_start([server for server in servers if not (leader and server == "gateway")])

    # Watches that the gateway keeps open would otherwise count as a recovery without an apiserver.
    row = cluster.measure(f"kill {'+'.join(servers)}", nodes, seconds, 2 * RECOVERY_SECONDS_MAX,
                          kill, lambda: cluster.plane.call(cluster.api, "GET", "/readyz"))
    missed = []
    if row["settled_after"] is None:
        missed.append(f"no recovery within {row['seconds']} s")
    elif row["settled_after"] > RECOVERY_SECONDS_MAX:
        missed.append(f"recovery took {row['settled_after']} s")
    events = count_not_ready_events(cluster)
    cluster.record("events", {"not_ready": events})
    if events is None:
        missed.append("the events could not be listed")
    elif events:
        missed.append(f"{events} NotReady events")
    if cluster.replicas and leader and not missed:
        cluster.replicas.restart(leader)
    return missed


def count_not_ready_events(cluster: Cluster) -> int | None:
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        try:
            return len(cluster.plane.items(cluster.api, NOT_READY_EVENTS))
        except (OSError, http.client.HTTPException):
            time.sleep(1)
    return None


def missed_objectives(cluster: Cluster, count: int, kills: list[list[str]], scale: float) -> list[str]:
    time.sleep(10 * scale)
    first_timed = count - min(TIMED_NODES, count // 2)
    spread = count / JOINS_PER_SECOND
    nodes = Nodes(cluster.plane, "nodes", cluster.ports, range(first_timed), spread)
    timed = Nodes(cluster.plane, "timed-nodes", cluster.ports, range(first_timed, count), min(spread, 10))
    row = cluster.measure("join", nodes, spread + 10 * scale, spread + 60, goal=timed.are_current)
    if row["settled_after"] is None:
        return [f"the nodes did not join within {row['seconds']} s"]
    missed = missed_while_pods_start(cluster, nodes, timed, DEPLOYMENT_INTERVAL_SECONDS * scale)
    for servers in kills:
        # A further kill would be blamed for this one's backlog and events.
        if after_kill := missed_after_kill(cluster, nodes, servers, RESTART_SECONDS * scale):
            return missed + [f"kill {'+'.join(servers)}: {objective}" for objective in after_kill]
    return missed


def parse_kills(text: str) -> list[list[str]]:
    kills = [sorted(set(together.split("+"))) for together in text.split(",")]
    if any(server not in ("apiserver", "gateway") for servers in kills for server in servers):
        raise argparse.ArgumentTypeError(f"{text!r}: write apiserver, gateway or apiserver+gateway, separated by commas")
    return kills


def parse_size(text: str) -> tuple[str, int]:
    setup, _, count = text.partition(":")
    if setup not in SETUPS or not count.isdecimal() or int(count) < 2:
        raise argparse.ArgumentTypeError(f"{text!r}: write SETUP:NODES, with one of {', '.join(SETUPS)} and at least 2 nodes")
    return setup, int(count)


def main() -> None:
    flags = argparse.ArgumentParser(description=__doc__)
    flags.add_argument("sizes", nargs="*", type=parse_size, default=DEFAULT_SIZES, metavar="SETUP:NODES")
    flags.add_argument("--kill", type=parse_kills, default="apiserver", help="the servers to kill, in turn (a,b) or together (a+b)")
    flags.add_argument("--rounds", type=int, default=1)
    flags.add_argument("--time-scale", type=float, default=1, help="shortens the phases, to try the benchmark itself")
    args = flags.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    part("fleet")
    sizes = list(dict.fromkeys(args.sizes))
    held: collections.Counter[tuple[str, int]] = collections.Counter()
    for number in range(1, args.rounds + 1):
        for setup, count in sizes:
            label = {"setup": setup, "round": number, "nodes": count}
            kills = [["apiserver"]] if setup == "direct" else args.kill
            with Plane(os.path.abspath(os.environ.get("SLUICE", "target/release/sluice"))) as plane:
                missed = missed_objectives(Cluster(plane, label), count, kills, args.time_scale)
            print(json.dumps({**label, "holds": not missed, "missed": missed}), flush=True)
            held[setup, count] += not missed
    for setup, count in sizes:
        print(f"{setup} holds {count} nodes in {held[setup, count]} of {args.rounds} rounds")


if __name__ == "__main__":
    try:
        main()
    except PlaneError as error:
        sys.exit(f"capacity: {error}")
