#!/usr/bin/env python3
"""Measures the cache's memory and CPU for realistic pods, from a scripted source instead of an apiserver. See README.md."""

import argparse
import http.client
import json
import math
import resource
import signal
import statistics
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from harness.comparison import (
    Comparison,
    binaries,
    format_spread,
    in_turn,
    print_comparisons,
    round_numbers,
    spread,
)
from harness.plane import Plane, PlaneError, build_load, part
from pods_source import MEDIA_TYPES, Gateway, Setup, new_gateway
from production_report import print_table

# As in read-load's script.
EVENTS_PER_ROLLED_POD = 4
# The default memoryLimit is about four times the pods' size as JSON, and the same for both binaries.
LIMIT_BYTES_PER_POD = 40 << 10
LIMIT_MIB_MIN = 1024
ALL_PODS = "--path=/api/v1/pods?resourceVersion=0"
READS = {
    "list": [ALL_PODS, "--clients=2", "get"],
    "gzip list": [ALL_PODS, "--clients=2", "--gzip", "get"],
    "metadata list": [ALL_PODS, "--clients=2", "--metadata", "get"],
    "GET": ["--path={pod}?resourceVersion=0", "--clients=16", "--connections=4", "get"],
    "event for 1 watch": ["--clients=1", "--rate=1000", "events"],
    "event for 50 watches": ["--clients=50", "--connections=5", "--rate=100", "events"],
}
# The figures with these endings are compared with the baseline's. The others explain them.
COMPARED = ("resident MiB", "peak MiB", "CPU s", "CPU us")
# A gateway gives its clients about three quarters of its open files.
CONNECTIONS_PER_OPEN_FILE = 0.65

type Figures = dict[str, float]
# For each figure and side, the value of each round.
type Samples = dict[str, dict[str, list[float]]]


def memory_after(gateway: Gateway, args: argparse.Namespace, changes: str, events: int) -> Figures:
    figures = gateway.load_feed() | gateway.memory("loaded")
    gateway.follow(events)
    figures |= gateway.memory(changes)
    if args.rest:
        gateway.rest(args.rest)
        figures |= gateway.memory("rested")
    return figures


def rolling_memory(gateway: Gateway, args: argparse.Namespace, pods: int) -> Figures:
    return memory_after(gateway, args, "rolled", args.rolls * pods * EVENTS_PER_ROLLED_POD)


def unrelated_memory(gateway: Gateway, args: argparse.Namespace, objects: int) -> Figures:
    return memory_after(gateway, args, "updated", objects)


def cpu(gateway: Gateway, args: argparse.Namespace, _: int) -> Figures:
    figures = gateway.load_feed()
    for name, flags in READS.items():
        if "--gzip" in flags:
            # The first list compresses the blocks, and later ones use those that the cache has kept.
            gateway.read("/api/v1/pods", {"Accept-Encoding": "gzip"})
        figures[f"{name}, CPU us"] = gateway.measure(f"--seconds={args.seconds}", *flags)["pid_cpu_us"]
    return figures


def nodes(gateway: Gateway, args: argparse.Namespace, _: int) -> Figures:
    figures = gateway.load_feed() | gateway.memory("loaded", has_gzip_blocks=False)
    row = gateway.measure(f"--connections={args.connections}", "nodes")
    return figures | {"nodes": row["nodes"], "connections": row["connections"], "join, s": row["join_s"], "join, rejected": row["rejected"],
                      "update, s": row["update_s"], "served, resident MiB": row["rss_mib"], "served, peak MiB": row["peak_mib"]}


@dataclass
class Group:
    measure: Callable[[Gateway, argparse.Namespace, int], Figures]
    objects: int
    source_flags: tuple[str, ...] = ()


GROUPS = {
    "memory": Group(rolling_memory, 150_000),
    "unrelated": Group(unrelated_memory, 50_000, ("--unrelated",)),
    "cpu": Group(cpu, 15_000),
    "nodes": Group(nodes, 150_000),
}
# It has exactly the documented mix of workloads.
RATIO_PODS = 3000


def run_group(plane: Plane, name: str, encoding: str, args: argparse.Namespace) -> Samples:
    group = GROUPS[name]
    objects = args.pods or group.objects
    flags = [f"--pods={objects}", f"--pods-per-node={args.pods_per_node}", *group.source_flags]
    limit_mib = args.limit_mib or max(LIMIT_MIB_MIN, objects * LIMIT_BYTES_PER_POD >> 20)
    limits = {"sluice": limit_mib, "baseline": args.baseline_limit_mib or limit_mib}
    samples: Samples = defaultdict(lambda: defaultdict(list))
    for number in round_numbers(args.rounds, lambda: any(compared.is_noisy() for compared in comparisons(samples).values())):
        for side in in_turn(list(args.binaries), number):
            with new_gateway(plane, Setup(args.binaries[side], encoding, limits[side], flags)) as gateway:
                figures = group.measure(gateway, args, objects)
            print(json.dumps({"group": name, "encoding": encoding, "side": side, "objects": objects, "limit_mib": limits[side],
                              **{figure: round(value, 2) for figure, value in figures.items()}}), flush=True)
            for figure, value in figures.items():
                samples[f"{name}, {encoding}: {figure}"][side].append(value)
    return samples


def comparisons(samples: Samples) -> dict[str, Comparison]:
    return {figure: Comparison(sides["sluice"], sides["baseline"]) for figure, sides in samples.items()
            if figure.endswith(COMPARED) and "baseline" in sides}


def save_real_pods(plane: Plane, pods: int) -> Path:
    """A real controller manager and apiserver make them, from the templates of the scripted ones."""
    api = plane.start_apiserver("apiserver", plane.start_store(is_metastore=False))
    plane.start("manager", part("kube-controller-manager"), f"--kubeconfig={plane.kubeconfig(api)}", "--secure-port=0", "--leader-elect=false",
                "--controllers=deployment-controller,replicaset-controller", "--kube-api-qps=1000", "--kube-api-burst=1000")
    file = plane.dir / "real-pods.json"
    with file.open("w") as saved:
        subprocess.run(["./read-load", "--ca=ca.crt", "--client=admin", f"--server=https://127.0.0.1:{api}", f"--pods={pods}", "deploy"],
                       cwd=plane.dir, stdout=saved, check=True)
    for name in ("manager", "apiserver", "etcd"):
        plane.stop(name, signal.SIGKILL)
    return file


def print_ratios(plane: Plane, args: argparse.Namespace) -> None:
    """The gateway itself says how well it can store each kind."""
    pods = args.pods or RATIO_PODS
    sources = {"scripted": f"--pods={pods}", "real": f"--pods-file={args.pods_file or save_real_pods(plane, pods)}"}
    lines = [["encoding", "pods", "number", "bytes each", "held each", "times less"]]
    for encoding in args.encodings:
        for name, flag in sources.items():
            with new_gateway(plane, Setup(args.binaries["sluice"], encoding, args.limit_mib or 8 * LIMIT_MIB_MIN, [flag])) as gateway:
                gateway.load_feed()
                feed = gateway.feed()
            lines.append([encoding, name, str(feed["objects"]), *(str(feed[field] // feed["objects"]) for field in ("objectBytes", "heldBytes")),
                          f"{feed['objectBytes'] / feed['heldBytes']:.2f}"])
    print_table(lines)


def parse_arguments(open_files: int) -> argparse.Namespace:
    flags = argparse.ArgumentParser(description=__doc__)
    flags.add_argument("groups", nargs="*", default=[*GROUPS, "ratio"], choices=[*GROUPS, "ratio"], help="default: all")
    flags.add_argument("--encoding", dest="encodings", action="append", choices=list(MEDIA_TYPES), help="default: both")
    flags.add_argument("--rounds", type=int, default=3)
    flags.add_argument("--pods", type=int, help=f"default: {', '.join(f'{group.objects} in {name}' for name, group in GROUPS.items())}")
    flags.add_argument("--pods-per-node", type=int, default=30)
    flags.add_argument("--connections", type=int, default=math.floor(CONNECTIONS_PER_OPEN_FILE * open_files), help="further nodes share them")
    flags.add_argument("--rolls", type=int, default=3, help="how often each workload rolls in the group memory")
    flags.add_argument("--rest", type=int, default=0, metavar="SECONDS", help="measure the memory again so long after the changes")
    flags.add_argument("--seconds", type=float, default=2, help="the length of each row of the group cpu")
    flags.add_argument("--limit-mib", type=int, help="memoryLimit; default: 40 KiB for each object, and at least 1 GiB")
    flags.add_argument("--baseline-limit-mib", type=int, help="that of BASELINE, if it differs")
    flags.add_argument("--pods-file", type=lambda path: Path(path).absolute(), help="for the group ratio: a real cluster's pods, as a JSON list")
    args = flags.parse_args()
    numbers = (args.rounds, args.pods, args.pods_per_node, args.connections, args.seconds, args.limit_mib, args.baseline_limit_mib)
    if any(number is not None and number <= 0 for number in numbers) or min(args.rolls, args.rest) < 0:
        flags.error("each number must be positive")
    if "nodes" in args.groups and (args.pods or GROUPS["nodes"].objects) % args.pods_per_node:
        flags.error("the group nodes needs --pods to be a multiple of --pods-per-node")
    args.encodings = args.encodings or list(MEDIA_TYPES)
    args.binaries = binaries()
    return args


def main() -> None:
    _, open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files, open_files))
    args = parse_arguments(open_files)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    samples: Samples = {}
    with Plane(args.binaries["sluice"]) as plane:
        build_load("read-load", plane.dir)
        plane.issue("reader", "/CN=reader")
        for name in args.groups:
            for encoding in args.encodings if name in GROUPS else []:
                samples |= run_group(plane, name, encoding, args)
        if "ratio" in args.groups:
            print_ratios(plane, args)
    if compared := comparisons(samples):
        print_comparisons(compared)
    elif samples:
        print_table([["figure", "median", "spread"], *([figure, f"{statistics.median(sides['sluice']):.6g}", format_spread(spread(sides["sluice"]))]
                                                       for figure, sides in samples.items())])
    print("\nThe source is a script, and no real apiserver.")


if __name__ == "__main__":
    try:
        main()
    except (PlaneError, http.client.HTTPException, subprocess.SubprocessError) as failure:
        sys.exit(f"pods: {failure}")
