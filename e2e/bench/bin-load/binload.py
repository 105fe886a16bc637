#!/usr/bin/env python3
"""Deletes through a gateway with a recycle bin and one without, and prints one JSON row per measurement."""
import argparse
import http.client
import json
import ssl
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

CONTROLLER = "system:serviceaccount:kube-system:replicaset-controller"
PODS = "/api/v1/namespaces/default/pods"
MAPS = "/api/v1/namespaces/default/configmaps"
COUNTED_DELETIONS = 100
Json = dict[str, Any]


class Client:
    """One connection, as a cluster administrator or as the user whom that impersonates."""

    def __init__(self, directory: Path, port: int, user: str = "") -> None:
        context = ssl.create_default_context(cafile=directory / "pki/ca.crt")
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        context.load_cert_chain(directory / "pki/load.crt", directory / "pki/load.key")
        self.connection = http.client.HTTPSConnection("127.0.0.1", port, context=context, timeout=90)
        self.headers = {"Content-Type": "application/json"} | ({"Impersonate-User": user} if user else {})

    def send(self, method: str, path: str, body: Json | None = None) -> bytes:
        self.connection.request(method, path, None if body is None else json.dumps(body).encode(), self.headers)
        response = self.connection.getresponse()
        data = response.read()
        if response.status >= 300 or "recycle bin" in response.getheader("Warning", ""):
            raise SystemExit(f"{method} {path}: {response.status} {response.getheader('Warning')} {data[:300]!r}")
        return data


@dataclass
class Gateway:
    label: str
    port: int
    pid: int

    def cpu_ns(self) -> int:
        """By the process's CPU clock, which also counts threads that have ended."""
        return time.clock_gettime_ns((~self.pid << 3) | 2)

    def memory_mib(self, field: str) -> float:
        status = Path(f"/proc/{self.pid}/status").read_text()
        return int(status.split(f"{field}:")[1].split()[0]) / 1024


@dataclass
class Bench:
    directory: Path
    apiserver: int
    gateways: list[Gateway]

    def create(self, path: str, objects: list[Json]) -> None:
        def part(start: int) -> None:
            client = Client(self.directory, self.apiserver)
            for item in objects[start::4]:
                client.send("POST", path, item)

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(part, range(4)))

    def reads(self, resource: str) -> int:
        metrics = Client(self.directory, self.apiserver).send("GET", "/metrics").decode()
        return sum(int(float(line.split()[-1])) for line in metrics.splitlines()
                   if line.startswith("apiserver_request_total{") and f',resource="{resource}"' in line
                   and ('verb="GET"' in line or 'verb="LIST"' in line))

    def syncs(self, gateway: Gateway) -> int:
        return (self.directory / f"{gateway.label}.syncs").stat().st_size

    def pods(self, count: int, is_warm_up: bool = False) -> None:
        """The gateways take turns request by request, so that both meet the same apiserver."""
        owner = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "1", "controller": True}
        spec = {"containers": [{"name": "web", "image": "web"}]}
        self.create(PODS, [{"metadata": {"name": f"{it.label}-{n}", "ownerReferences": [owner]}, "spec": spec}
                           for n in range(count) for it in self.gateways])
        clients = [Client(self.directory, it.port, CONTROLLER) for it in self.gateways]
        reads, before = self.reads("pods"), [it.cpu_ns() for it in self.gateways]
        seconds: list[list[float]] = [[], []]
        for n in range(count):
            for index in (n % 2, 1 - n % 2):
                started = time.perf_counter()
                clients[index].send("DELETE", f"{PODS}/{self.gateways[index].label}-{n}")
                seconds[index].append(time.perf_counter() - started)
        cpu = [it.cpu_ns() - start for it, start in zip(self.gateways, before)]
        reads = self.reads("pods") - reads
        for gateway, used, times in zip([] if is_warm_up else self.gateways, cpu, seconds):
            row("controller deletes a pod", gateway, cpu_us=used / count / 1000,
                p50_ms=statistics.median(times) * 1000, reads=reads / count)

    def config_maps(self, gateway: Gateway) -> None:
        count = COUNTED_DELETIONS
        self.create(MAPS, config_maps(count + 1))
        client = Client(self.directory, gateway.port)
        # The first deletion creates the bin's directory.
        client.send("DELETE", f"{MAPS}/map-{count}")
        reads, syncs, cpu, seconds = self.reads("configmaps"), self.syncs(gateway), gateway.cpu_ns(), []
        for n in range(count):
            started = time.perf_counter()
            client.send("DELETE", f"{MAPS}/map-{n}")
            seconds.append(time.perf_counter() - started)
        row("delete a ConfigMap", gateway, cpu_us=(gateway.cpu_ns() - cpu) / count / 1000,
            p50_ms=statistics.median(seconds) * 1000, syncs=(self.syncs(gateway) - syncs) / count,
            reads=(self.reads("configmaps") - reads) / count)

    def namespaces(self, gateway: Gateway, sizes: list[int]) -> None:
        """Memory is the peak over the level before the first, so that none hides in what that left."""
        for size in sizes:
            self.create("/api/v1/namespaces", [{"metadata": {"name": f"of-{size}"}}])
            self.create(f"/api/v1/namespaces/of-{size}/configmaps", config_maps(size))
        Path(f"/proc/{gateway.pid}/clear_refs").write_text("5")
        client, level = Client(self.directory, gateway.port), gateway.memory_mib("VmRSS")
        for size in sizes:
            started = time.perf_counter()
            client.send("DELETE", f"/api/v1/namespaces/of-{size}")
            elapsed = time.perf_counter() - started
            files = (self.directory / gateway.label / "state/bin/origin").iterdir()
            newest = max(files, key=lambda it: it.stat().st_mtime_ns)
            saved = json.loads(newest.read_bytes().splitlines()[-1])["end"]["kinds"].get("ConfigMap", 0)
            if saved != size:
                raise SystemExit(f"{saved} of {size} ConfigMaps were saved")
            row(f"namespace of {size}", gateway, objects=size, p50_ms=elapsed * 1000,
                held_mib=gateway.memory_mib("VmHWM") - level)


def config_maps(count: int) -> list[Json]:
    return [{"metadata": {"name": f"map-{n}"}, "data": {"a": "x" * 4000}} for n in range(count)]


def row(case: str, gateway: Gateway, **figures: float) -> None:
    rounded = {key: round(value, 3) for key, value in figures.items()}
    print(json.dumps({"case": case, "label": gateway.label, **rounded}), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    for name in ("apiserver", "rounds", "deletions", "objects"):
        parser.add_argument(f"--{name}", type=int, required=True)
    for name in ("without", "sluice"):
        parser.add_argument(f"--{name}", type=int, nargs=2, metavar=("PORT", "PID"), required=True)
    args = parser.parse_args()
    sluice = Gateway("sluice", *args.sluice)
    bench = Bench(args.directory, args.apiserver, [Gateway("without", *args.without), sluice])
    bench.create("/api/v1/namespaces/default/serviceaccounts", [{"metadata": {"name": "default"}}])
    bench.pods(50, is_warm_up=True)
    for _ in range(args.rounds):
        bench.pods(args.deletions)
    for gateway in bench.gateways:
        bench.config_maps(gateway)
    bench.namespaces(sluice, [0, args.objects // 4, args.objects // 2, args.objects])


if __name__ == "__main__":
    main()
