"""A gateway with nothing but a cache, in front of the scripted source of read-load."""

import json
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass

from harness.cluster import Row
from harness.plane import Plane, PlaneError, free_port, until

MEDIA_TYPES = {"json": "application/json", "protobuf": "application/vnd.kubernetes.protobuf"}
# A feed that is seconds behind its source stops serving, so a long history happens in portions of this size.
EVENTS_AT_ONCE = 10_000
LOAD_SECONDS_MAX = 1800
# Allocators return freed memory to the system after a delay.
SETTLE_SECONDS = 3


@dataclass
class Setup:
    binary: str
    encoding: str
    memory_limit_mib: int
    # Those of read-load that choose the objects.
    source_flags: list[str]

    def resource(self) -> str:
        return "configmaps" if "--unrelated" in self.source_flags else "pods"


def gateway_files(setup: Setup, port: int, admin_port: int, source_port: int) -> dict[str, Row]:
    def rules(kind: str, spec: Row) -> Row:
        return {"apiVersion": "sluice.io/v1alpha1", "kind": kind, "metadata": {"name": "source"}, "spec": spec}

    tls = {"certFile": "../server.crt", "keyFile": "../server.key", "clientCAFile": "../ca.crt"}
    return {
        "sluice.yaml": {"apiVersion": "sluice.io/v1alpha1", "kind": "GatewayConfig", "rulesDir": "rules", "log": {"level": "warn"},
                        "listen": {"address": f"127.0.0.1:{port}", "tls": tls}, "admin": {"address": f"127.0.0.1:{admin_port}", "tls": tls}},
        "rules/cluster.yaml": rules("UpstreamCluster", {
            "default": True, "endpoints": [{"url": f"https://127.0.0.1:{source_port}"}], "tls": {"caFile": "../../ca.crt"},
            "credentials": {"clientCertFile": "../../admin.crt", "clientKeyFile": "../../admin.key"}, "identity": {"mode": "impersonate"},
            # The source cannot respond to the probe of a client CA.
            "clients": {"clientCAFile": "../../ca.crt", "gatewayOnlyCAFile": "../../ca.crt"}}),
        "rules/overload.yaml": rules("OverloadPolicy", {"cluster": "source", "mode": "off"}),
        # The source can list only its first version, so a feed cannot be compared with it later.
        "rules/cache.yaml": rules("CachePolicy", {"cluster": "source", "resources": [setup.resource()], "verifyEvery": "24h",
                                                  "memoryLimit": f"{setup.memory_limit_mib}Mi", "batchEvents": "250ms"}),
    }


class Gateway:
    def __init__(self, plane: Plane, setup: Setup) -> None:
        self.plane = plane
        self.setup = setup
        self.port = free_port()
        self.admin_port = free_port()
        self.source_port = free_port()
        self.load_command = [str(plane.dir / "read-load"), "--ca=ca.crt", *setup.source_flags]

    def start(self) -> None:
        plane = self.plane
        plane.start("source", *self.load_command, "--client=server", f"--server=https://127.0.0.1:{self.source_port}", "source")
        plane.wait_ready("source", self.source_port)
        (plane.dir / "gateway/rules").mkdir(parents=True)
        for name, content in gateway_files(self.setup, self.port, self.admin_port, self.source_port).items():
            (plane.dir / "gateway" / name).write_text(json.dumps(content))
        plane.start("gateway", self.setup.binary, "run", "--config=gateway/sluice.yaml")
        plane.wait_ready("gateway", self.port)

    def cpu_seconds(self) -> float:
        """From the process's clock, as clock_getcpuclockid(3) names it on Linux. The ticks of /proc are too coarse for a small load."""
        return time.clock_gettime(~self.plane.processes["gateway"].pid << 3 | 2)

    def feed(self) -> Row:
        self.plane.require_running("gateway")
        feeds = json.loads(self.plane.call(self.admin_port, "GET", "/admin/v1/cache"))["items"]
        feed: Row = feeds[0] if feeds else {"state": "absent"}
        if feed["state"] in ("tooLarge", "unavailable", "unproven") or feed.get("relists"):
            raise PlaneError(f"the feed has lost its objects, perhaps for a memoryLimit of only {self.setup.memory_limit_mib} MiB: {feed}")
        return feed

    def read(self, path: str, headers: dict[str, str] | None = None) -> bool:
        """Returns whether the cache has served it."""
        with closing(self.plane.connect(self.port, user="reader")) as connection:
            connection.request("GET", f"{path}?resourceVersion=0&timeout=1h", headers={"Accept": MEDIA_TYPES[self.setup.encoding], **(headers or {})})
            response = connection.getresponse()
            while response.read(1 << 20):
                pass
        if response.status != 200:
            raise PlaneError(f"GET {path} returned {response.status}")
        return response.getheader("x-sluice-origin") == "cache"

    def read_nothing(self) -> bool:
        """This starts the feed, and keeps it in use."""
        return self.read(f"/api/v1/namespaces/default/{self.setup.resource()}")

    def load_feed(self) -> dict[str, float]:
        began = time.monotonic()
        cpu_before = self.cpu_seconds()
        self.read_nothing()
        until("the feed loads", lambda: self.feed()["state"] == "ready", LOAD_SECONDS_MAX, 0.2)
        return {"load, s": time.monotonic() - began, "load, CPU s": self.cpu_seconds() - cpu_before}

    def follow(self, events: int) -> None:
        for done in range(0, events, EVENTS_AT_ONCE):
            version = self.plane.call(self.source_port, "POST", f"/advance?events={min(EVENTS_AT_ONCE, events - done)}")
            self.await_version(int(version))
            self.read_nothing()

    def await_version(self, version: int) -> None:
        until(f"the feed reaches version {version}", lambda: int(self.feed()["resourceVersion"]) >= version, 300, 0.03)

    def rest(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 0:
            time.sleep(min(left, 30))
            self.read_nothing()

    def memory(self, moment: str, has_gzip_blocks: bool = True) -> dict[str, float]:
        """Resident memory, and the parts of it that the feed reports."""
        if has_gzip_blocks:
            # A feed gives its blocks their share of memory at its next sweep.
            self.rest(SETTLE_SECONDS)
            if not self.read(f"/api/v1/{self.setup.resource()}", {"Accept-Encoding": "gzip"}):
                raise PlaneError(f"the cache has not served a list: {self.feed()}")
        self.rest(SETTLE_SECONDS)
        feed = self.feed()
        parts = {"objects": "objectBytes", "held": "heldBytes", "history": "historyBytes", "gzip": "compressedBytes"}
        return {f"{moment}, resident MiB": self.plane.resident_mib("gateway"),
                **{f"{moment}, {name} MiB": feed[field] / (1 << 20) for name, field in parts.items()}}

    def measure(self, *arguments: str) -> Row:
        """The row of read-load, for a load that the cache must serve."""
        command = [*self.load_command, "--client=reader", "--cached", f"--protobuf={self.setup.encoding == 'protobuf'}",
                   f"--server=https://127.0.0.1:{self.port}", f"--write-to=https://127.0.0.1:{self.source_port}",
                   f"--pid={self.plane.processes['gateway'].pid}", *arguments]
        row: Row = json.loads(subprocess.check_output(command, cwd=self.plane.dir))
        if row.get("errors") or row["forwarded"]:
            raise PlaneError(f"the cache has not served all of {' '.join(arguments)}: {row}")
        return row


@contextmanager
def new_gateway(plane: Plane, setup: Setup) -> Iterator[Gateway]:
    """Each has a new source too. The plane needs read-load, and the certificate `reader`."""
    gateway = Gateway(plane, setup)
    gateway.start()
    yield gateway
    for name in ("gateway", "source"):
        plane.stop(name, signal.SIGKILL)
    shutil.rmtree(plane.dir / "gateway")
