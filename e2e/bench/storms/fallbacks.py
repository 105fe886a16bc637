"""Storms with both fallbacks in place: the site's HAProxy, and its webhook on the `kubernetes` Service. See README.md."""

import csv
import json
import math
import os
import re
import socket
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass

from harness.plane import USERS, Plane, PlaneError, part, until
from servers import Servers

FALLBACK_STORMS = ["agents-list", "large-gets", "event-flood"]
# An EndpointSlice cannot list a loopback address. The apiserver advertises the first of these already.
APISERVER = "192.0.2.10"
GATEWAY = "192.0.2.11"
GATEWAY_PORT = 8443
IN_NAMESPACE = "SLUICE_STORMS_IN_NAMESPACE"
SLICE = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes"
WEBHOOK_CALLS = re.compile(r'^apiserver_admission_webhook_admission_duration_seconds_bucket\{name="replica-.*le="(.+?)"\} (\S+)$', re.MULTILINE)
# HAProxy checks at most once a second, and shows only its latest result.
SAMPLE_SECONDS = 0.25


@dataclass
class Observation:
    """What the balancer and the apiserver have seen of the gateway in one run."""

    storm: str
    slowest_check_ms: int = 0
    webhook_calls: int = 0
    # The bound of the apiserver's histogram that the slowest call was within.
    slowest_call_ms: float = 0
    balancer_fell_back: bool = False
    service_fell_back: bool = False


def enter_namespace() -> None:
    """Runs this program again in a network namespace of its own, where the servers' addresses can be added."""
    if os.environ.get(IN_NAMESPACE):
        return
    # Building them needs the network.
    for name in ("etcd", "kube-apiserver", "kubectl", "crowd-load"):
        part(name)
    os.environ[IN_NAMESPACE] = "1"
    os.execvp("unshare", ["unshare", "-n" if os.getuid() == 0 else "-rn", *sys.orig_argv])


class FallbackServers(Servers):
    """It has one gateway, which takes the whole storm and has no peer to cover for it.

    The clients dial the gateway as in other runs, so that HAProxy only checks it and needs little CPU.
    """

    def __init__(self, plane: Plane) -> None:
        plane.shell(f"ip link set lo up && ip address add {APISERVER} dev lo && ip address add {GATEWAY} dev lo")
        extensions = plane.dir / "leaf.ext"
        extensions.write_text(extensions.read_text().replace("IP:", f"IP:{APISERVER},IP:"))
        plane.issue("server", USERS["server"])
        (plane.dir / "statistics.cfg").write_text("global\n    stats socket unix@haproxy.sock\n")
        super().__init__(plane, "--bind-address=0.0.0.0", "--endpoint-reconciler-type=lease")
        self.observations: list[Observation] = []

    def write_site(self) -> None:
        plane = self.plane
        plane.run(plane.sluice, "init", "--kubeconfig", plane.kubeconfig(self.api), "--ca-cert=ca.crt", "--ca-key=ca.key", "--name=prod",
                  f"--replica={GATEWAY}", "--san=127.0.0.1", f"--listen=:{GATEWAY_PORT}", f"--apiserver=https://{APISERVER}:{self.api}",
                  *os.environ.get("INIT_FLAGS", "").split())
        # The mirror pod publishes the apiserver's memory limit under its loopback address.
        cluster = plane.dir / "site/rules/cluster.yaml"
        cluster.write_text(cluster.read_text().replace(APISERVER, "127.0.0.1"))

    def start_gateway(self, name: str, is_single: bool) -> int:
        """Its new copy of the site keeps the ports that `pods.yaml` and `haproxy.cfg` name."""
        self.plane.shell(f"rm -rf {name} && cp -r site {name}")
        self.plane.start(name, self.plane.sluice, "run", f"--config={name}/sluice.yaml")
        return GATEWAY_PORT

    def start_gateways(self, count: int) -> None:
        super().start_gateways(count)
        self.apply("site/pods.yaml")
        if "haproxy" not in self.plane.processes:
            self.plane.start("haproxy", "haproxy", "-db", "-f", "statistics.cfg", "-f", "site/haproxy.cfg")
        until("the Service lists the gateway", lambda: self.read_slice()[1] == [GATEWAY], 120, 0.5)
        until("HAProxy finds both the gateway and its backup up", self.is_balancer_ready, 120, 0.5)

    def read_slice(self) -> tuple[str, list[str]]:
        """Its resource version and its addresses."""
        stored = json.loads(self.plane.call(self.api, "GET", SLICE))
        return stored["metadata"]["resourceVersion"], [endpoint["addresses"][0] for endpoint in stored.get("endpoints") or []]

    def read_balancer(self) -> dict[str, dict[str, str]]:
        """HAProxy's statistics of the one server in each backend."""
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(self.plane.dir / "haproxy.sock"))
            connection.sendall(b"show stat -1 4 -1\n")
            with connection.makefile() as table:
                return {row["# pxname"]: row for row in csv.DictReader(table)}

    def is_balancer_ready(self) -> bool:
        self.plane.require_running("haproxy")
        servers = self.read_balancer()
        return all(servers[name]["status"] == "UP" and "L7OK" in servers[name]["check_status"] for name in ("serving", "apiservers"))

    def count_webhook_calls(self) -> Counter[float]:
        """The calls so far that took at most each number of seconds."""
        counts: Counter[float] = Counter()
        for seconds, count in WEBHOOK_CALLS.findall(self.plane.call(self.api, "GET", "/metrics").decode()):
            counts[float(seconds)] += int(count)
        return counts

    def sample_balancer(self, seen: Observation, stop: threading.Event) -> None:
        while not stop.wait(SAMPLE_SECONDS):
            servers = self.read_balancer()
            gateway = servers["serving"]
            seen.slowest_check_ms = max(seen.slowest_check_ms, int(gateway["check_duration"] or 0))
            # This is the condition of the frontend's first rule.
            seen.balancer_fell_back |= gateway["status"].startswith("DOWN") and servers["apiservers"]["status"].startswith("UP")

    @contextmanager
    def observing(self, storm: str) -> Iterator[None]:
        if not self.ports:
            yield
            return
        seen = Observation(storm)
        slice_before = self.read_slice()
        calls_before = self.count_webhook_calls()
        stop = threading.Event()
        with ThreadPoolExecutor() as pool:
            sampling = pool.submit(self.sample_balancer, seen, stop)
            try:
                yield
            finally:
                stop.set()
            sampling.result()
        if "apiserver" not in self.plane.processes:
            self.plane.start("apiserver")
        self.plane.wait_ready("apiserver", self.api)
        # Nothing is stored while the gateway responds to every call, so any new version means a fallback.
        seen.service_fell_back = self.read_slice() != slice_before
        calls = self.count_webhook_calls() - calls_before
        seen.webhook_calls = calls[math.inf]
        seen.slowest_call_ms = 1000 * min((seconds for seconds, count in calls.items() if count == seen.webhook_calls), default=math.nan)
        self.observations.append(seen)

    def print_fallbacks(self) -> bool:
        print(f"\n{'storm':<18}{'slowest check':>14}{'webhook calls':>15}{'slowest call':>18}  fallbacks")
        for seen in self.observations:
            routes = ["balancer"] * seen.balancer_fell_back + ["Service"] * seen.service_fell_back
            call = f"<= {seen.slowest_call_ms:g} ms"
            print(f"{seen.storm:<18}{seen.slowest_check_ms:>11} ms{seen.webhook_calls:>15}{call:>18}  {', '.join(routes) or 'none'}")
        if not all(seen.webhook_calls for seen in self.observations):
            raise PlaneError("the apiserver counted no call of the webhook in a run: it calls every ten seconds, unless it was killed")
        return not any(seen.balancer_fell_back or seen.service_fell_back for seen in self.observations)
