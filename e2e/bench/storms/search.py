#!/usr/bin/env python3
"""Times searches of a full audit log, and the requests beside one. See ../README.md."""

import argparse
import http.client
import json
import re
import signal
import statistics
import subprocess
import sys
import time
from collections import defaultdict

from crowds import Crowd, Load, Summary, get, patch
from full_log import FILES, FullLog, rejections_in, timestamp, write_full_log
from harness.comparison import Comparison, binaries, format_spread, in_turn
from harness.plane import Plane, PlaneError, until
from healthy import Bench
from healthy_cases import CORE, NAMESPACE, config_maps

WINDOW_SECONDS = 300
WINDOW_SEARCH_SECONDS_MAX = 10
OBJECTS = 10
ONE_OBJECT = CORE + "/configmaps/item-{item}"
# The reader that pauses leaves the cores to the search, and those that do not compete with it.
READERS = {"one reader with pauses": (1, 0.01), "16 readers without a pause": (16, 0)}
AUDIT_SECTION = re.compile(r"^audit:.*\n(?: .*\n)*", re.MULTILINE)
LIMIT = """\
apiVersion: sluice.io/v1alpha1
kind: RateRules
metadata: {name: limits}
spec: {cluster: "*", rules: [{name: secrets, match: {verbs: [list], resources: [secrets], namespaces: [work]}, rate: {perSecond: 1, burst: 1}}]}
"""


def fill_log(bench: Bench, file_mib: int) -> FullLog:
    """Every later gateway of the site has this log."""
    plane = bench.plane
    directory = plane.dir / "audit"
    config = plane.dir / "site/sluice.yaml"
    # A rotation during the measurement would remove the oldest file.
    config.write_text(AUDIT_SECTION.sub("", config.read_text()) + f"audit: {{path: {directory}/audit.log, maxSize: 100GiB}}\n")
    (plane.dir / "site/rules/00-limits.yaml").write_text(LIMIT)
    steps = [get(ONE_OBJECT, modulo=OBJECTS), patch(ONE_OBJECT, {"data": {"round": "{round}"}}, OBJECTS), get(CORE + "/configmaps?limit=500")]
    tokens = bench.tokens.of_account(NAMESPACE, "worker")
    with bench.new_gateway() as port:
        bench.run(port, Crowd("sample", steps, tokens=tokens, rounds=20))
        bench.run(port, Crowd("limited", [get(CORE + "/secrets")], tokens=tokens, rounds=2, timeout=0.5, backs_off=False))
        until("the gateway logs a 429", lambda: '"code":429' in (directory / "audit.log").read_text(), 10)
    lines = [line for line in (directory / "audit.log").read_text().splitlines(keepends=True) if f":{NAMESPACE}:worker" in line]
    return write_full_log(directory, lines, file_mib << 20, int(time.time()))


def search(plane: Plane, since: int, seconds: int) -> float:
    """Returns how long the command takes to print all rejections of that time."""
    began = time.monotonic()
    output = plane.run(plane.sluice, "tap", "--kubeconfig=gateway/admin.kubeconfig", f"--since={timestamp(since)}",
                       f"--until={timestamp(since + seconds)}", "--code=429", "--output=json")
    took = time.monotonic() - began
    found = sum(json.loads(line).get("code") == 429 for line in output.splitlines())
    if found != rejections_in(seconds):
        raise PlaneError(f"the search has found {found} of {rejections_in(seconds)} rejections")
    return took


def time_searches(plane: Plane, log: FullLog, rounds: int) -> float:
    """Returns the slowest search of five minutes. They lie in the middle of the log, where a file ends."""
    window = min(WINDOW_SECONDS, log.seconds())
    slowest = {}
    for name, seconds in {"window": window, "whole log": log.seconds()}.items():
        times = defaultdict(list)
        for _ in range(rounds):
            log.evict()
            for source in ("from_disk_s", "from_memory_s"):
                times[source].append(round(search(plane, log.first_second + (log.seconds() - seconds) // 2, seconds), 3))
        print(json.dumps({"search": name, "log_seconds": seconds, **times}), flush=True)
        slowest[name] = max(map(max, times.values()))
    return slowest["window"]


def read_beside(bench: Bench, crowd: Crowd, seconds: float, log: FullLog | None) -> Summary:
    """With a log, searches of all of it follow each other meanwhile."""
    load = Load(bench.plane, "reader", [bench.port], seconds, [crowd])
    while log and not load.has_ended():
        search(bench.plane, log.first_second, log.seconds())
    seen = load.report()[crowd.name]
    if seen["failed"] or not seen["done"]:
        raise PlaneError(f"the readers' requests have failed: {seen}")
    return seen


def time_requests(bench: Bench, log: FullLog, rounds: int, seconds: float) -> None:
    for name, (clients, pause) in READERS.items():
        crowd = Crowd("reader", [get(ONE_OBJECT + "?resourceVersion=0", modulo=OBJECTS)], clients,
                      tokens=bench.tokens.of_account(NAMESPACE, "worker", clients), pause=pause, is_batch=True)
        # This loads the cache.
        read_beside(bench, crowd, 1, None)
        seen = defaultdict(list)
        for number in range(rounds):
            for is_searching in in_turn([False, True], number):
                seen[is_searching].append(read_beside(bench, crowd, seconds, log if is_searching else None))
        figures = {
            "median ms": Comparison(*([run["p50_ms"] for run in seen[side]] for side in (True, False))),
            "ms between responses": Comparison(*([run["total_ms"] / run["done"] for run in seen[side]] for side in (True, False))),
        }
        for figure, compared in figures.items():
            print(f"{name}, {figure}: {statistics.median(compared.ours):.3f} beside a search, {statistics.median(compared.baseline):.3f} without; "
                  f"ratio {compared.ratio():.2f}, spread {format_spread(compared.spread())}: {compared.verdict()}")
        print(f"{name}, slowest request: {max(run['max_ms'] for run in seen[True])} ms beside a search, "
              f"{max(run['max_ms'] for run in seen[False])} ms without", flush=True)


def main() -> int:
    flags = argparse.ArgumentParser(description=__doc__)
    flags.add_argument("--rounds", type=int, default=3)
    flags.add_argument("--file-mib", type=int, default=100, help=f"the size of each of the {FILES} files")
    flags.add_argument("--seconds", type=float, default=3, help="how long the readers run each time")
    args = flags.parse_args()
    if min(args.rounds, args.file_mib, args.seconds) < 1:
        flags.error("each number must be at least 1")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with Plane(binaries()["sluice"]) as plane:
        bench = Bench(plane, is_distant=False)
        bench.administer(config_maps(1).create(), OBJECTS)
        log = fill_log(bench, args.file_mib)
        print(f"The log has {log.events} events of {log.seconds()} s, in {FILES} files of {args.file_mib} MiB.", flush=True)
        with bench.new_gateway():
            before_mib = plane.resident_mib("gateway")
            slowest = time_searches(plane, log, args.rounds)
            print(f"The gateway has {before_mib} MiB before these searches, and {plane.resident_mib('gateway')} MiB after them.")
            time_requests(bench, log, args.rounds, args.seconds)
    is_quick = slowest < WINDOW_SEARCH_SECONDS_MAX
    print(f"The slowest search of the window takes {slowest:.2f} s, at most {WINDOW_SEARCH_SECONDS_MAX}: {'ok' if is_quick else 'slow'}")
    return 0 if is_quick else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (PlaneError, http.client.HTTPException, subprocess.SubprocessError) as failure:
        sys.exit(f"search: {failure}")
