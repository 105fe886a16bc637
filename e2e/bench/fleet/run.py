#!/usr/bin/env python3
"""Measures the control plane's CPU and memory over a cluster's life, with and without Sluice. See README.md."""

import argparse
import collections
import json
import os
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

from plane import RBAC, Plane, PlaneError, part, until

SERVERS = ["etcd", "apiserver", "apiserver-2", "gateway"]
SETUPS = ["direct", "front", "full", "leases"]
PHASES = ["join", "rollout", "agents", "steady", "restart"]
WATCHES_PER_NODE, WATCHES_PER_AGENT = 9, 5
PODS_PER_DEPLOYMENT = 20

Row = dict[str, Any]
# The rows of one setup in one round, by phase.
Run = dict[str, Row]


class Fleet:
    """The simulated nodes, and the measurements of each phase."""

    def __init__(self, plane: Plane, label: Row, ports: list[int], direct: int) -> None:
        self.plane, self.label = plane, label
        self.rows: Run = {}
        self.watches_min = WATCHES_PER_NODE * label["nodes"]
        others = ",".join(f"127.0.0.1:{it}" for it in ports[1:])
        command = [part("fleet"), f"--server=https://127.0.0.1:{ports[0]}", f"--others={others}",
                   f"--direct=https://127.0.0.1:{direct}", f"--nodes={label['nodes']}"]
        self.driver = subprocess.Popen(command, cwd=plane.dir, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=1)
        plane.processes["fleet"] = self.driver

    def send(self, line: str) -> None:
        print(line, file=self.driver.stdin)

    def ask(self, line: str) -> Row:
        self.send(line)
        if not self.driver.stdout or not (response := self.driver.stdout.readline()):
            raise PlaneError("the simulated nodes have exited")
        return dict(json.loads(response))

    def start_agents(self) -> None:
        self.watches_min = self.ask("")["watches"] + WATCHES_PER_AGENT * self.label["nodes"]
        self.send("agents")

    def record(self, phase: str, row: Row) -> None:
        self.rows[phase] = row
        print(json.dumps({**self.label, "phase": phase, **row}), flush=True)

    def measure(self, phase: str, seconds: int, action: Callable[[], None] = lambda: None, is_done: Callable[[], bool] = lambda: True) -> None:
        """Runs the action. The phase lasts at least `seconds`, and until all watches are current."""
        servers = [it for it in SERVERS if it in self.plane.processes]
        before, began = {it: self.plane.cpu_seconds(it) for it in servers}, time.monotonic()
        errors: collections.Counter[str] = collections.Counter()
        seen = {"lists": 0, "lease_p99_ms": 0, "event_delay_max_ms": 0}

        def has_ended() -> bool:
            report = self.ask("")
            errors.update(report["errors"])
            seen["lists"] += report["lists"]
            for worst in ("lease_p99_ms", "event_delay_max_ms"):
                seen[worst] = max(seen[worst], report.get(worst, 0))
            is_current = report["synced"] >= 0.998 * report["watches"] and report["watches"] >= self.watches_min
            return is_current and time.monotonic() - began >= seconds and is_done()

        action()
        until(f"the phase {phase} ends", has_ended, 600, 2)
        cpu = {it: round(self.plane.cpu_seconds(it) - before[it], 2) for it in servers}
        self.record(phase, {"cpu": round(sum(cpu.values()), 2), **cpu, "seconds": round(time.monotonic() - began),
                            "mib": {it: self.plane.resident_mib(it) for it in servers}, **seen, "errors": errors})


def grant_agents(plane: Plane, api: int) -> None:
    plane.call(api, "POST", "/api/v1/namespaces/default/serviceaccounts", {"metadata": {"name": "agent"}})
    plane.call(api, "POST", RBAC + "clusterroles", {"metadata": {"name": "agent"}, "rules": [{
        "verbs": ["list", "watch"], "apiGroups": ["", "discovery.k8s.io"], "resources": ["pods", "nodes", "namespaces", "services", "endpointslices"]}]})
    # The cost of RBAC grows with the number of bindings.
    for group in ["system:serviceaccounts:default", *(f"team-{i}" for i in range(200))]:
        plane.call(api, "POST", RBAC + "clusterrolebindings", {
            "metadata": {"name": f"{group}-agent"}, "roleRef": {"kind": "ClusterRole", "name": "agent"},
            "subjects": [{"kind": "Group", "name": group}]})


def run(plane: Plane, label: Row, pods: int) -> Run:
    setup, deployments = label["setup"], pods // PODS_PER_DEPLOYMENT
    has_metastore = setup in ("full", "leases")
    store = plane.start_store(has_metastore)
    apiservers = {name: plane.start_apiserver(name, store) for name in SERVERS[1:1 + label["apiservers"]]}
    api, ports = apiservers["apiserver"], list(apiservers.values())
    grant_agents(plane, api)
    if setup != "direct":
        ports = [plane.start_gateway(ports, store if has_metastore else None, renews_leases=setup == "leases")]
    plane.start_controllers(ports[0])
    time.sleep(10)

    def roll_out() -> None:
        for i in range(deployments):
            plane.create_application(ports[0], f"app-{i}", PODS_PER_DEPLOYMENT)

    def restart() -> None:
        is_rolling = len(apiservers) > 1
        for name, port in apiservers.items():
            plane.stop(name, signal.SIGTERM if is_rolling else signal.SIGKILL)
            plane.start(name)
            if is_rolling:
                plane.wait_ready(name, port)
                time.sleep(15)

    def replace_application() -> None:
        """Adds and deletes objects, which a watch that only looks open would miss."""
        plane.call(ports[0], "DELETE", "/apis/apps/v1/namespaces/default/deployments/app-0")
        plane.create_application(ports[0], "late", PODS_PER_DEPLOYMENT)
        old_pods = "/api/v1/pods?labelSelector=app%3Dapp-0"
        until("the application is replaced", lambda: not plane.items(api, old_pods) and plane.ready_pods(api) >= total, 300, 1)
        time.sleep(2)

    total = deployments * PODS_PER_DEPLOYMENT
    fleet = Fleet(plane, label, ports, api)
    fleet.measure("join", 30)
    fleet.measure("rollout", 0, roll_out, lambda: plane.ready_pods(api) >= total)
    time.sleep(10)
    fleet.measure("agents", 30, fleet.start_agents)
    fleet.measure("steady", 40)
    # Before the lists of the restart can hide a difference.
    fleet.record("verify", fleet.ask("verify"))
    fleet.ask("")
    fleet.measure("restart", 45, restart, lambda: bool(plane.call(ports[0], "GET", "/readyz")))
    replace_application()
    fleet.record("verify again", fleet.ask("verify"))
    return fleet.rows


def summarize(setup: str, direct: list[Run], ours: list[Run]) -> str:
    def ratios(value: Callable[[Run], float], above: list[Run], below: list[Run]) -> str:
        found = [value(a) / value(b) for a, b in zip(above, below)]
        return f"{statistics.median(found):.2f} ({min(found):.2f}-{max(found):.2f})"

    def less_cpu(*phases: str) -> str:
        return ratios(lambda rows: sum(rows[it]["cpu"] for it in phases), direct, ours)

    memory = ratios(lambda rows: sum(rows["steady"]["mib"].values()), ours, direct)
    shed = sum(rows[phase]["errors"]["watch 429"] for rows in ours for phase in PHASES if phase != "restart")
    return (f"{setup}, times less CPU than direct: {', '.join(f'{it} {less_cpu(it)}' for it in PHASES)}, all {less_cpu(*PHASES)}\n"
            f"{setup}, without the restart: {less_cpu(*PHASES[:-1])}\n"
            f"{setup}, memory after the steady phase: {memory} of direct; watches rejected with 429 before the restart: {shed}")


def main() -> int:
    flags = argparse.ArgumentParser(description=__doc__)
    flags.add_argument("setups", nargs="*", default=SETUPS, help=", ".join(SETUPS))
    flags.add_argument("--nodes", type=int, default=500)
    flags.add_argument("--pods", type=int, default=1000)
    flags.add_argument("--apiservers", type=int, choices=[1, 2], default=1, help="two are restarted in turn")
    flags.add_argument("--rounds", type=int, default=1)
    args = flags.parse_args()
    if unknown := set(args.setups) - set(SETUPS):
        flags.error(f"unknown setup {unknown.pop()}: use {', '.join(SETUPS)}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    part("fleet")
    runs: dict[str, list[Run]] = {setup: [] for setup in args.setups}
    for number in range(1, args.rounds + 1):
        for setup, done in runs.items():
            with Plane(os.path.abspath(os.environ.get("SLUICE", "target/release/sluice"))) as plane:
                done.append(run(plane, {"setup": setup, "round": number, "nodes": args.nodes, "apiservers": args.apiservers}, args.pods))
    for setup, done in runs.items():
        if setup != "direct" and "direct" in runs:
            print(summarize(setup, runs["direct"], done))
    wrong = sum(rows["verify"]["differing"] + rows["verify again"]["differing"] + rows["verify again"]["lost_events"]
                for done in runs.values() for rows in done)
    print(f"Lost events, and watches that differ from a direct list: {wrong}")
    return 1 if wrong else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except PlaneError as error:
        sys.exit(f"fleet: {error}")
