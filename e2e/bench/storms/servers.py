"""The servers of a storm: etcd, an apiserver with a memory limit, and the gateways in front of it."""

import os
import re
import shutil
import subprocess
import sys
import time
from contextlib import AbstractContextManager, closing, nullcontext
from functools import partial
from http.client import HTTPConnection
from signal import SIGKILL

from contents import APISERVER_FLAGS, CUSTOM, ENDPOINTS, GROUP, PODS, filled_data
from harness.plane import Plane, PlaneError, free_port, part, send, until
from mirror_pod import publish_kubeadm_host, publish_memory_limit
from tokens import Tokens

# How many gateways each setup has.
SETUPS = {"direct": 0, "front": 1, "three": 3}
# A kubelet's first back-off.
RESTART_SECONDS = 10
OBJECT_COUNT = re.compile(r'^apiserver_resource_objects\{group="(.*?)",resource="(.*?)"\} (\S+)$', re.MULTILINE)
PUT_BYTES = re.compile(r"^etcd_debugging_mvcc_total_put_size_in_bytes (\S+)$", re.MULTILINE)
EXPECTED_COUNTS = {"/pods": PODS, f"{GROUP}/endpoints": ENDPOINTS}
MODE_KEY = "  apiserverMemory: {mode:"


def set_memory_mode(plane: Plane, mode: str | None) -> None:
    """Sets `apiserverMemory.mode` for the next copies of the site. `None` restores the default."""
    policy = plane.dir / "site/rules/overload.yaml"
    lines = [line for line in policy.read_text().splitlines() if not line.startswith(MODE_KEY)]
    if mode:
        lines.append(f"{MODE_KEY} {mode}}}")
    policy.write_text("\n".join(lines) + "\n")


class Servers:
    def __init__(self, plane: Plane, *apiserver_flags: str) -> None:
        self.plane = plane
        self.data = filled_data()
        plane.issue("node", "/O=system:nodes/CN=system:node:node-0")
        plane.issue("script", "/O=system:masters/CN=script")
        shutil.copytree(self.data, plane.dir / "store.data")
        self.etcd = plane.start_store(is_metastore=False)
        self.api = plane.start_apiserver("apiserver", self.etcd, *APISERVER_FLAGS, *apiserver_flags)
        self.load_caches()
        resting_mib = plane.resident_mib("apiserver")
        self.node_mib = int(os.environ.get("NODE_MIB") or 0)
        self.limit_mib = self.node_mib or int(os.environ.get("APISERVER_MIB") or 2 * resting_mib)
        print(f"The apiserver takes {resting_mib} MiB at rest, and is killed above {self.limit_mib} MiB.", file=sys.stderr)
        self.tokens = Tokens(plane, self.api)
        self.is_unused = True
        self.killed_at = 0.0
        self.memory_mode: str | None = None
        # Those of the running gateways, by name.
        self.ports: dict[str, int] = {}

    def names(self) -> list[str]:
        return ["etcd", "apiserver", *self.ports]

    def prepare(self, setup: str, memory_mode: str | None = None) -> list[int]:
        """Gives a storm the filled cluster and new gateways. Returns the ports for its clients."""
        if not self.is_unused:
            self.reset()
        self.is_unused = False
        if self.node_mib:
            publish_kubeadm_host(self.plane, self.api, "control-0", self.node_mib)
        else:
            publish_memory_limit(self.plane, self.api, self.limit_mib)
        if SETUPS[setup]:
            self.memory_mode = memory_mode
            self.start_gateways(SETUPS[setup])
        return list(self.ports.values()) or [self.api]

    def reset(self) -> None:
        plane = self.plane
        for name in self.names():
            if name in plane.processes:
                plane.processes[name].kill()
                plane.processes.pop(name).wait()
        self.ports.clear()
        shutil.rmtree(plane.dir / "store.data")
        shutil.copytree(self.data, plane.dir / "store.data")
        plane.start("etcd")
        plane.start("apiserver")
        plane.wait_ready("apiserver", self.api)
        self.load_caches()

    def load_caches(self) -> None:
        """Priority and Fairness prices a list by the apiserver's count of the objects, so this waits for that too."""
        for resource in ("endpoints", "workflows"):
            empty_list = f"{CUSTOM}/namespaces/tenant/{resource}?resourceVersion=0"
            until(f"the apiserver has loaded the {resource}", partial(self.plane.call, self.api, "GET", empty_list), 180, 0.25)
        until("the apiserver has counted the objects", self.has_counted, 300, 2)

    def has_counted(self) -> bool:
        page = self.plane.call(self.api, "GET", "/metrics").decode()
        counts = {f"{group}/{resource}": float(count) for group, resource, count in OBJECT_COUNT.findall(page)}
        return all(counts.get(resource) == expected for resource, expected in EXPECTED_COUNTS.items())

    def write_site(self) -> None:
        self.plane.write_site([self.api], free_port(), free_port())

    def apply(self, *files: str) -> None:
        # With these flags kubectl reads no OpenAPI document, which the apiserver would keep for a storm.
        self.plane.run(part("kubectl"), "--kubeconfig", self.plane.kubeconfig(self.api), "--cache-dir=kubectl", "apply", "--server-side",
                       "--validate=false", *(f"--filename={file}" for file in files))

    def start_gateway(self, name: str, is_single: bool) -> int:
        """Returns its client port."""
        return self.plane.start_site_copy(name, is_single=is_single)

    def start_gateways(self, count: int) -> None:
        plane = self.plane
        if not (plane.dir / "site").exists():
            self.write_site()
            plane.tune_site()
        set_memory_mode(plane, self.memory_mode)
        self.apply("site/rbac.yaml", "site/admission.yaml")
        for number in range(1, count + 1):
            self.ports[f"gateway-{number}"] = self.start_gateway(f"gateway-{number}", is_single=count == 1)
        for name, port in self.ports.items():
            plane.wait_ready(name, port)
        waiting = set(self.ports.values())

        def all_serve_from_cache() -> bool:
            waiting.difference_update([port for port in waiting if self.serves_pods_from_cache(port)])
            return not waiting

        until("each gateway serves a node's pods from its cache", all_serve_from_cache, 180, 0.5)

    def restart_gateways(self) -> None:
        """Their successors know nothing of the storm."""
        self.plane.kill_and_start(list(self.ports))

    def serves_pods_from_cache(self, port: int) -> bool:
        """A kubelet's list starts the one feed that every real cluster has."""
        with closing(self.plane.connect(port, user="node")) as connection:
            connection.request("GET", "/api/v1/pods?resourceVersion=0&fieldSelector=spec.nodeName%3Dnode-0",
                               headers={"Accept": "application/vnd.kubernetes.protobuf"})
            response = connection.getresponse()
            response.read()
            return response.getheader("x-sluice-origin") == "cache"

    def observing(self, storm: str) -> AbstractContextManager[None]:
        """Encloses a storm, for a subclass that measures more."""
        return nullcontext()

    def stored_bytes(self) -> float:
        """The size of all revisions that etcd has written since it started. Responses do not always show it."""
        with closing(HTTPConnection("127.0.0.1", self.etcd, timeout=60)) as connection:
            total = PUT_BYTES.search(send(connection, "GET", "/metrics").decode())
        if not total:
            raise PlaneError(f"no metric of etcd matches {PUT_BYTES.pattern}")
        return float(total[1])

    def enforce_limit(self) -> bool:
        """Kills and restarts the apiserver as the kernel and a kubelet would. Returns whether this call has killed it."""
        if "apiserver" not in self.plane.processes:
            if time.monotonic() - self.killed_at >= RESTART_SECONDS:
                self.plane.start("apiserver")
            return False
        if self.plane.resident_mib("apiserver") <= self.limit_mib:
            return False
        self.plane.stop("apiserver", SIGKILL)
        self.killed_at = time.monotonic()
        return True

    def show_gateways(self) -> None:
        """Prints what an operator would see. `status` exits with 1 if something needs attention, which is no error here."""
        for name in self.ports:
            for command in ("status", "overload", "cache status"):
                print(f"\n{name}$ sluice {command}", file=sys.stderr, flush=True)
                subprocess.run([self.plane.sluice, *command.split(), f"--kubeconfig={name}/admin.kubeconfig"],
                               cwd=self.plane.dir, stdout=sys.stderr, timeout=120, check=False)
