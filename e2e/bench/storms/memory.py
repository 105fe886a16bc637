#!/usr/bin/env python3
"""Times healthy writers with the protection of the apiserver's memory on and off. See README.md."""

import argparse
import http.client
import json
import os
import re
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from functools import partial
from unittest import mock

from contents import CUSTOM, definition, random_text, workflow
from crowds import Crowd, Load, Summary, patch, post
from harness.plane import Plane, PlaneError, until
from healthy import Bench
from healthy_cases import CORE, NAMESPACE
from mirror_pod import publish_kubeadm_host, publish_memory_limit
from verdicts import Batch, comparison_verdict

SAMPLE_SECONDS = 0.1
LOAD_SECONDS_MAX = 300
USED_SHARE = 0.85
# The steady writer makes between three and four writes a second. A watch cache covers 75 s of those with
# 400 versions, so the apiserver has stopped growing by the end of the warm-up.
STEADY_WORKERS = 4
WARM_UP_WRITES = 480
# These take about 45 s, in which a gateway reads the memory several times.
STEADY_WRITES = 160
STEADY_OBJECTS = 20
# Without GOGC the heap grows to this limit before each collection, whatever its live size.
GO_MEMORY_LIMIT = {"GOMEMLIMIT": "1400MiB", "GOGC": "off"}
FREE_MIB = 2048
RELEASES = 1024
RELEASE_BYTES = 100 << 10
# What a host of kubeadm leaves for its pods in the cases with a restart.
HOST_MIB = 2048
# About 30 kB.
STATUS_STEPS = 150
STATUS_OBJECTS = 20
STATUS_PAUSE_SECONDS = 2
# Longer than a watch cache keeps versions.
STATUS_SECONDS = 80
# Of 200 kB each. Loading them is a rise of the memory that no writer has caused.
REPORTS = 250
RESTART_RATIO_MAX = 1.3
# These allow for noise. Most of the steady writer's time is pauses, so it has less.
STEADY_RATIO_MAX, RELEASES_RATIO_MAX = 1.05, 1.2
MEMORY_READING = re.compile(r'"usedBytes":\s*\d')


@dataclass
class Row:
    verdict: str
    case: str
    ratio: float
    on: list[Batch]
    off: list[Batch]


def order(rounds: int) -> list[bool]:
    """Whether each batch is protected. Neither side always goes first."""
    return [is_protected for number in range(rounds) for is_protected in (number % 2 == 0, number % 2 == 1)]


def run_sampled(plane: Plane, ports: list[int], crowd: Crowd) -> tuple[Summary, int]:
    """Also returns the apiserver's peak resident memory, in MiB."""
    load = Load(plane, crowd.name, ports, LOAD_SECONDS_MAX, [crowd])
    peak_mib = 0
    while not load.has_ended():
        time.sleep(SAMPLE_SECONDS)
        peak_mib = max(peak_mib, plane.resident_mib("apiserver"))
    return load.report()[crowd.name], peak_mib


def wait_for_reading(plane: Plane, gateway: str) -> None:
    """A gateway without a reading holds nobody back, so its batch would prove nothing."""
    command = (plane.sluice, "overload", "--output=json", f"--kubeconfig={gateway}/admin.kubeconfig")
    until(f"{gateway} has read the apiserver's memory", lambda: MEMORY_READING.search(plane.run(*command)), 60, 1)


def time_batch(bench: Bench, crowd: Crowd, limit_mib: int, is_protected: bool, prepare: Callable[[int], None] | None = None) -> Batch:
    """`prepare` gets the gateway's port, and runs before the batch."""
    plane = bench.plane
    with bench.new_gateway(overload_key="apiserverMemory: { mode: enforce }" if is_protected else "apiserverMemory: { mode: off }") as port:
        if is_protected:
            wait_for_reading(plane, "gateway")
        if prepare:
            prepare(port)
        seen, peak_mib = run_sampled(plane, [port], crowd)
    return Batch(is_protected=is_protected, total_ms=seen["total_ms"], p90_ms=seen["p90_ms"], failed=crowd.rounds - seen["done"],
                 rejected=seen["codes"].get("429", 0), peak_percent=round(100 * peak_mib / limit_mib))


def steady_writer(sluice: str, rounds: int, environment: dict[str, str]) -> list[Batch]:
    """All batches share one apiserver, whose watch cache takes minutes to fill. Its limit follows from the memory that it then has."""
    with Plane(sluice) as plane:
        # etcd inherits these too, which affects both sides of the comparison alike.
        with mock.patch.dict(os.environ, environment):
            bench = Bench(plane, is_distant=False)
        workflows = f"{CUSTOM}/namespaces/{NAMESPACE}/workflows"
        bench.administer(post(workflows, workflow("item-{round}")), STEADY_OBJECTS)

        def writer() -> Crowd:
            change = patch(workflows + "/item-{item}", {"status": {"round": random_text(8) + "-{round}"}}, STEADY_OBJECTS)
            return Crowd("writer", [change], workers=STEADY_WORKERS, tokens=bench.tokens.of_account(NAMESPACE, "worker"), spread=1, pause=1,
                         rounds=STEADY_WRITES, backs_off=False)

        seen, peak_mib = run_sampled(plane, [bench.api], replace(writer(), rounds=WARM_UP_WRITES))
        if seen["done"] != WARM_UP_WRITES:
            raise PlaneError(f"only {seen['done']} of {WARM_UP_WRITES} writes of the warm-up succeeded: {seen}")
        limit_mib = round(peak_mib / USED_SHARE)
        publish_memory_limit(plane, bench.api, limit_mib)
        return [time_batch(bench, writer(), limit_mib, is_protected) for is_protected in order(rounds)]


def helm_releases(sluice: str, rounds: int) -> list[Batch]:
    """Each batch has a new apiserver, because the watch cache keeps even deleted releases."""
    release = {"metadata": {"name": "release-{round}", "labels": {"owner": "helm"}}, "type": "helm.sh/release.v1",
               "stringData": {"release": random_text(RELEASE_BYTES)}}
    batches = []
    for is_protected in order(rounds):
        with Plane(sluice) as plane:
            bench = Bench(plane, is_distant=False)
            limit_mib = plane.resident_mib("apiserver") + FREE_MIB
            publish_memory_limit(plane, bench.api, limit_mib)
            crowd = Crowd("helm", [post(f"{CORE}/secrets", release)], clients=50, tokens=bench.tokens.of_account(NAMESPACE, "worker", 50),
                          rounds=RELEASES, backs_off=False, is_batch=True)
            batches.append(time_batch(bench, crowd, limit_mib, is_protected))
    return batches


def kubeadm_bench(plane: Plane, has_second_apiserver: bool) -> Bench:
    """It has the objects of `status_writer`, and the reports."""
    bench = Bench(plane, is_distant=False, has_second_apiserver=has_second_apiserver)
    for number, port in enumerate(bench.apiservers.values()):
        publish_kubeadm_host(plane, port, f"control-{number}", HOST_MIB)
    plane.call(bench.api, "POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition("Report"))
    load_caches(bench, "apiserver")
    bench.administer(post(f"{CUSTOM}/namespaces/{NAMESPACE}/workflows", workflow("item-{round}", steps=STATUS_STEPS)), STATUS_OBJECTS)
    bench.administer(post(f"{CUSTOM}/namespaces/{NAMESPACE}/reports", {**workflow("item-{round}"), "kind": "Report"}), REPORTS)
    return bench


def load_caches(bench: Bench, apiserver: str) -> None:
    """An apiserver loads a custom resource at its first list, which the garbage collector sends."""
    for resource in ("workflows", "reports"):
        empty_list = f"{CUSTOM}/namespaces/empty/{resource}?resourceVersion=0"
        until(f"{apiserver} has loaded the {resource}", partial(bench.plane.call, bench.apiservers[apiserver], "GET", empty_list), 180, 0.25)


def restart(bench: Bench, apiserver: str) -> None:
    bench.plane.kill_and_start([apiserver])
    bench.plane.wait_ready(apiserver, bench.apiservers[apiserver])


def status_writer(bench: Bench, per_second: int) -> Crowd:
    path = f"{CUSTOM}/namespaces/{NAMESPACE}/workflows/item-{{item}}"
    change = patch(path, {"status": {"round": random_text(8) + "-{round}"}}, STATUS_OBJECTS)
    return Crowd("operator", [change], workers=per_second * STATUS_PAUSE_SECONDS, tokens=bench.tokens.of_account(NAMESPACE, "worker"),
                 spread=STATUS_PAUSE_SECONDS, pause=STATUS_PAUSE_SECONDS, rounds=per_second * STATUS_SECONDS, backs_off=False)


def reboot(sluice: str, rounds: int) -> list[Batch]:
    """The gateway has read the new apiserver before that loads its caches."""
    with Plane(sluice) as plane:
        bench = kubeadm_bench(plane, has_second_apiserver=False)
        batches = []
        for is_protected in order(rounds):
            restart(bench, "apiserver")
            batches.append(time_batch(bench, status_writer(bench, 8), HOST_MIB, is_protected, lambda _: load_caches(bench, "apiserver")))
        return batches


def doubled_load(sluice: str, rounds: int) -> list[Batch]:
    with Plane(sluice) as plane:
        bench = kubeadm_bench(plane, has_second_apiserver=True)

        def write_and_restart(port: int) -> None:
            run_sampled(plane, [port], status_writer(bench, 5))
            restart(bench, "apiserver")
            load_caches(bench, "apiserver")

        batches = []
        for is_protected in order(rounds):
            # The watch caches of the previous batch would not have to grow.
            for apiserver in bench.apiservers:
                restart(bench, apiserver)
                load_caches(bench, apiserver)
            batches.append(time_batch(bench, status_writer(bench, 10), HOST_MIB, is_protected, write_and_restart))
        return batches


@dataclass
class Case:
    measure: Callable[[str, int], list[Batch]]
    ratio_max: float


CASES = {
    "steady-writer": Case(partial(steady_writer, environment={}), STEADY_RATIO_MAX),
    "steady-writer-gomemlimit": Case(partial(steady_writer, environment=GO_MEMORY_LIMIT), STEADY_RATIO_MAX),
    "helm-releases": Case(helm_releases, RELEASES_RATIO_MAX),
    "reboot": Case(reboot, RESTART_RATIO_MAX),
    "doubled-load": Case(doubled_load, RESTART_RATIO_MAX),
}


def compare(name: str, batches: list[Batch]) -> Row:
    on = [batch for batch in batches if batch.is_protected]
    off = [batch for batch in batches if not batch.is_protected]
    ratio = statistics.median(batch.total_ms for batch in on) / statistics.median(batch.total_ms for batch in off)
    return Row(comparison_verdict(on, off, is_slow=ratio > CASES[name].ratio_max), name, round(ratio, 2), on, off)


def print_table(rows: list[Row]) -> None:
    print(f"\n{'case':<26}{'on / off':>9}{'of limit':>10}  verdict")
    for row in rows:
        print(f"{row.case:<26}{row.ratio:>9.2f}{max(batch.peak_percent for batch in row.on):>8} %  {row.verdict}")


def main() -> int:
    flags = argparse.ArgumentParser(description=__doc__)
    flags.add_argument("cases", nargs="*", default=list(CASES), metavar="CASE", help=", ".join(CASES))
    flags.add_argument("--rounds", type=int, default=3, help="the batches of each case with the protection on, and as many with it off")
    args = flags.parse_args()
    if unknown := set(args.cases) - set(CASES):
        flags.error(f"unknown case {unknown.pop()}: use {', '.join(CASES)}")
    if args.rounds < 1:
        flags.error("--rounds must be at least 1")
    sluice = os.path.abspath(os.environ.get("SLUICE", "target/release/sluice"))
    if not os.access(sluice, os.X_OK):
        flags.error(f"{sluice} is not a program: run make build, or set SLUICE")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    rows = []
    for name in args.cases:
        rows.append(compare(name, CASES[name].measure(sluice, args.rounds)))
        print(json.dumps(asdict(rows[-1])), flush=True)
    print_table(rows)
    return 0 if all(row.verdict == "ok" for row in rows) else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (PlaneError, http.client.HTTPException, subprocess.SubprocessError) as failure:
        sys.exit(f"memory: {failure}")
