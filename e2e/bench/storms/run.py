#!/usr/bin/env python3
"""Runs storms that no rule anticipates, directly and through the site of `sluice init`. See README.md."""

import argparse
import http.client
import json
import math
import os
import resource
import signal
import subprocess
import sys
import time
from dataclasses import asdict, fields
from pathlib import Path

from crowds import Load
from fallbacks import FALLBACK_STORMS, FallbackServers, enter_namespace
from fixtures import fixture
from harness.plane import Plane, PlaneError
from loads import DEFAULT_STORMS, STORING_STORMS, STORMS, bystanders
from servers import SETUPS, Servers
from verdicts import Run, print_table, verdict

SAMPLE_SECONDS = 0.1
# The stored rate is that of a run's end, so that a first burst cannot hide a later standstill.
STORED_WINDOW_SECONDS = 300
INVALID_REQUEST_CODES = {"400", "401", "403", "404", "405", "415", "422"}


def measure(servers: Servers, name: str, setup: str, number: int, seconds: int, restart_after: float) -> Run:
    plane = servers.plane
    began = time.monotonic()
    ports = servers.prepare(setup, "enforce" if name in STORING_STORMS else None)
    bystander_crowds = bystanders(servers.tokens)
    storm_crowds = STORMS[name](servers.tokens)
    peak_mib = dict.fromkeys(servers.names(), 0)
    kills = 0
    with fixture(name, plane, servers.api), servers.observing(name):
        setup_seconds = round(time.monotonic() - began)
        stored_before = servers.stored_bytes()
        window_began = time.monotonic()
        late_window_at = window_began + seconds - STORED_WINDOW_SECONDS
        restart_at = window_began + restart_after if servers.ports else math.inf
        # The bystanders have their own process, because that of the storm delays its own requests.
        observers = Load(plane, "bystanders", ports if restart_at == math.inf else [servers.api], seconds, bystander_crowds)
        storm = Load(plane, "storm", ports, seconds, storm_crowds)
        while not (observers.has_ended() and storm.has_ended()):
            time.sleep(SAMPLE_SECONDS)
            for server in peak_mib.keys() & plane.processes.keys():
                peak_mib[server] = max(peak_mib[server], plane.resident_mib(server))
            kills += servers.enforce_limit()
            if time.monotonic() >= restart_at:
                restart_at = math.inf
                servers.restart_gateways()
            if window_began < late_window_at <= time.monotonic() and not plane.has_exited("etcd"):
                stored_before = servers.stored_bytes()
                window_began = time.monotonic()
    exited = [server for server in peak_mib if server in plane.processes and plane.has_exited(server)]
    stored = 0 if "etcd" in exited else servers.stored_bytes() - stored_before
    stored_kb_per_second = round(stored / 1000 / (time.monotonic() - window_began))
    return Run(name=name, setup=setup, round=number, seconds=seconds, limit_mib=servers.limit_mib, kills=kills, exited=exited,
               peak_mib=peak_mib, bystanders=observers.report(), storm=storm.report(), setup_seconds=setup_seconds,
               stored_kb_per_second=stored_kb_per_second)


def require_valid_requests(run: Run) -> None:
    """A storm of requests that the apiserver cannot accept would be calm, and prove nothing."""
    for name, seen in run.storm.items():
        if seen["codes"] and seen["codes"].keys() <= INVALID_REQUEST_CODES:
            raise PlaneError(f"every request of the crowd {name} in {run.name} was refused: {seen['codes']}")


def read_direct_runs(file: str) -> list[Run]:
    try:
        rows = [json.loads(line) for line in Path(file).read_text().splitlines() if line.startswith('{"verdict"')]
        runs = [Run(**{field.name: row[field.name] for field in fields(Run)}) for row in rows if row["setup"] == "direct"]
    except (OSError, ValueError, KeyError) as error:
        raise argparse.ArgumentTypeError(f"cannot read the runs in {file}: {error}") from error
    if not runs:
        raise argparse.ArgumentTypeError(f"{file} has no direct run: give the saved output of this program")
    return runs


def parse_arguments() -> argparse.Namespace:
    flags = argparse.ArgumentParser(description=__doc__)
    flags.add_argument("storms", nargs="*", metavar="STORM", help=f"{', '.join(STORMS)}; default: the first {len(DEFAULT_STORMS)}")
    flags.add_argument("--setups", default="direct,front", help=f"some of {', '.join(SETUPS)}, with commas; default: %(default)s")
    flags.add_argument("--rounds", type=int, default=3, help="the runs of each storm through Sluice")
    flags.add_argument("--direct-rounds", type=int, default=1, help="the direct runs of each storm")
    flags.add_argument("--direct-from", type=read_direct_runs, default=[], metavar="FILE", help="saved output, whose direct runs are not repeated")
    flags.add_argument("--seconds", type=int, default=45, help="the length of a storm; shorter ones only try the benchmark itself")
    flags.add_argument("--restart-after", type=float, default=math.inf, metavar="SECONDS", help="kill the gateways then, and start them again")
    flags.add_argument("--show", action="store_true", help="print status, overload and cache status after each storm")
    flags.add_argument("--fallbacks", action="store_true", help=f"fail if a storm causes a fallback; default storms: {', '.join(FALLBACK_STORMS)}")
    args = flags.parse_args()
    args.storms = list(dict.fromkeys(args.storms or (FALLBACK_STORMS if args.fallbacks else DEFAULT_STORMS)))
    if unknown := set(args.storms) - set(STORMS):
        flags.error(f"unknown storm {unknown.pop()}: use {', '.join(STORMS)}")
    chosen = args.setups.split(",")
    if unknown := set(chosen) - set(SETUPS):
        flags.error(f"unknown setup {unknown.pop()}: use {', '.join(SETUPS)}")
    # The direct runs come first, because the verdicts of the others depend on them.
    args.setups = [setup for setup in SETUPS if setup in chosen]
    if args.fallbacks and set(args.setups) - {"direct"} != {"front"}:
        flags.error("--fallbacks needs one gateway: use --setups front or direct,front")
    if min(args.rounds, args.direct_rounds, args.seconds) < 1:
        flags.error("each number must be at least 1")
    args.sluice = os.path.abspath(os.environ.get("SLUICE", "target/release/sluice"))
    if args.setups != ["direct"] and not os.access(args.sluice, os.X_OK):
        flags.error(f"{args.sluice} is not a program: run make build, or set SLUICE")
    return args


def main() -> int:
    args = parse_arguments()
    if args.fallbacks:
        enter_namespace()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    _, descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, descriptors))
    runs: list[Run] = [run for run in args.direct_from if run.seconds == args.seconds]
    with Plane(args.sluice) as plane:
        servers = FallbackServers(plane) if args.fallbacks else Servers(plane)
        for number in range(1, max(args.rounds, args.direct_rounds) + 1):
            for name in args.storms:
                for setup in args.setups:
                    done = sum(run.name == name and run.setup == setup for run in runs)
                    if done >= (args.direct_rounds if setup == "direct" else args.rounds):
                        continue
                    run = measure(servers, name, setup, number, args.seconds, args.restart_after)
                    require_valid_requests(run)
                    runs.append(run)
                    print(json.dumps({"verdict": verdict(run, runs), **asdict(run)}), flush=True)
                    if args.show:
                        servers.show_gateways()
    holds = print_table(args.storms, runs)
    if isinstance(servers, FallbackServers):
        holds &= servers.print_fallbacks()
    return 0 if holds else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (PlaneError, http.client.HTTPException, subprocess.SubprocessError) as failure:
        sys.exit(f"storms: {failure}")
