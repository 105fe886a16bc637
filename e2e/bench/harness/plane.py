"""A real control plane on loopback, in a temporary directory, and the gateway that `sluice init` sets up for it."""

import http.client
import json
import os
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from functools import cache
from pathlib import Path
from signal import SIGKILL
from typing import Any, Self

PARTS = Path(__file__).resolve().parents[2] / "parts/build.sh"
LOAD_PROGRAMS = Path(__file__).resolve().parents[1] / "load"
NEW_KEY = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes"
RBAC = "/apis/rbac.authorization.k8s.io/v1/"
USERS = {
    "server": "/CN=server",
    "admin": "/O=system:masters/CN=admin",
    "manager": "/CN=system:kube-controller-manager",
    "scheduler": "/CN=system:kube-scheduler",
}
APISERVER_FLAGS = [
    "--bind-address=127.0.0.1", "--advertise-address=192.0.2.10", "--endpoint-reconciler-type=none",
    "--service-cluster-ip-range=10.96.0.0/16", "--authorization-mode=Node,RBAC", "--enable-admission-plugins=NodeRestriction",
    "--client-ca-file=ca.crt", "--tls-cert-file=server.crt", "--tls-private-key-file=server.key",
    "--service-account-issuer=https://kubernetes.default.svc", "--service-account-key-file=sa.key",
    "--service-account-signing-key-file=sa.key",
    # As kubeadm sets them.
    "--requestheader-client-ca-file=front-proxy-ca.crt", "--requestheader-allowed-names=front-proxy-client",
    "--requestheader-username-headers=X-Remote-User", "--requestheader-group-headers=X-Remote-Group",
    "--requestheader-extra-headers-prefix=X-Remote-Extra-",
    # Without this, open watches delay a graceful stop by a minute.
    "--shutdown-watch-termination-grace-period=5s",
]


class PlaneError(Exception):
    """A part of the control plane does not do what the benchmark needs."""


def bench_cache() -> Path:
    user_cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return Path(os.environ.get("SLUICE_CACHE") or user_cache / "sluice") / "bench"


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


@cache
def part(name: str) -> str:
    row = subprocess.check_output([PARTS, name], text=True).strip().split("\t")
    if row[1] == "SKIPPED":
        raise PlaneError(f"{name} is not available: {row[2]}")
    return row[1]


def build_load(name: str, directory: Path) -> None:
    """With the flags of the parts, so that it reuses the packages that were compiled for those."""
    subprocess.run(["go", "build", "-trimpath", "-gcflags=all=-dwarf=false", "-o", directory / name, "."], cwd=LOAD_PROGRAMS / name,
                   env={**os.environ, "CGO_ENABLED": "0"}, check=True)


def until(what: str, check: Callable[[], object], seconds: float, every: float = 0.1) -> None:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        try:
            if check():
                return
        except (OSError, http.client.HTTPException):
            pass
        time.sleep(every)
    raise PlaneError(f"timed out after {seconds} s: {what}")


def send(connection: http.client.HTTPConnection, method: str, path: str, body: object = None) -> bytes:
    """Raises HTTPException unless the request succeeds."""
    content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
    connection.request(method, path, None if body is None else json.dumps(body), {"Content-Type": content_type})
    response = connection.getresponse()
    content = response.read()
    if response.status >= 300:
        raise http.client.HTTPException(f"{method} {path} returned {response.status}: {content[:300]!r}")
    return content


def pod_spec(application: str) -> dict[str, object]:
    """A pod that mounts the ConfigMap and the Secret with its application's name."""
    container = {"name": "main", "image": "app:1", "env": [{"name": f"SETTING_{i}", "value": "x" * 40} for i in range(20)],
                 "volumeMounts": [{"name": volume, "mountPath": f"/etc/{volume}"} for volume in ("config", "secret")]}
    volumes = [{"name": "config", "configMap": {"name": application}}, {"name": "secret", "secret": {"secretName": application}}]
    return {"containers": [container], "volumes": volumes}


def application_objects(name: str, replicas: int) -> dict[str, dict[str, object]]:
    """A Deployment with a Service, whose pods mount a ConfigMap and a Secret, by collection."""
    labels = {"app": name}
    template = {"metadata": {"labels": labels}, "spec": pod_spec(name)}
    objects: dict[str, dict[str, object]] = {
        "/api/v1/namespaces/default/configmaps": {"data": {"settings": "x" * 1000}},
        "/api/v1/namespaces/default/secrets": {"stringData": {"key": "x" * 100}},
        "/api/v1/namespaces/default/services": {"spec": {"selector": labels, "ports": [{"port": 80}]}},
        "/apis/apps/v1/namespaces/default/deployments": {"spec": {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template}},
    }
    return {path: {"metadata": {"name": name}, **body} for path, body in objects.items()}


class Plane:
    """Use it in a `with` statement, which stops its processes. KEEP=1 keeps its files and logs."""

    def __init__(self, sluice: str) -> None:
        self.sluice = sluice
        self.dir = Path(tempfile.mkdtemp(prefix="sluice-fleet-"))
        self.processes: dict[str, subprocess.Popen[str]] = {}
        self.commands: dict[str, list[str]] = {}
        self.cpu_of_stopped: dict[str, float] = {}
        # That of `start_gateway`.
        self.admin_port = 0
        # The client port and the admin port in the directory `site`.
        self.site_ports = (0, 0)
        # Python rejects a CA that does not state its key usage.
        for name in ("ca", "front-proxy-ca"):
            self.shell(f"openssl req -x509 {NEW_KEY} -days 30 -subj /CN={name} -keyout {name}.key -out {name}.crt"
                       " -addext keyUsage=critical,digitalSignature,keyCertSign")
        self.shell("openssl genrsa -traditional -out sa.key 2048")
        (self.dir / "leaf.ext").write_text("subjectAltName=IP:127.0.0.1,DNS:localhost\nextendedKeyUsage=serverAuth,clientAuth\n")
        for name, subject in USERS.items():
            self.issue(name, subject)
        self.issue("front-proxy-client", "/CN=front-proxy-client", "front-proxy-ca")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()
        if os.environ.get("KEEP"):
            print(f"files and logs are in {self.dir}", file=sys.stderr)
        else:
            shutil.rmtree(self.dir)

    def shell(self, command: str) -> None:
        subprocess.run(command, shell=True, cwd=self.dir, check=True, capture_output=True)

    def run(self, *command: str, stdin: str | None = None) -> str:
        done = subprocess.run(command, cwd=self.dir, input=stdin, text=True, capture_output=True, timeout=120, check=False)
        if done.returncode:
            raise PlaneError(f"{' '.join(command[:2])} failed: {(done.stdout + done.stderr)[-1000:]}")
        return done.stdout

    def issue(self, name: str, subject: str, ca: str = "ca") -> None:
        self.shell(f"openssl req -new {NEW_KEY} -subj '{subject}' -keyout {name}.key | openssl x509 -req -days 30"
                   f" -CA {ca}.crt -CAkey {ca}.key -CAcreateserial -extfile leaf.ext -out {name}.crt")

    def kubeconfig(self, port: int, user: str = "admin") -> str:
        path = self.dir / f"{user}-{port}.kubeconfig"
        path.write_text(json.dumps({
            "apiVersion": "v1", "kind": "Config", "current-context": "c",
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
            "clusters": [{"name": "c", "cluster": {"server": f"https://127.0.0.1:{port}", "certificate-authority": "ca.crt"}}],
            "users": [{"name": "u", "user": {"client-certificate": f"{user}.crt", "client-key": f"{user}.key"}}]}))
        return str(path)

    def connect(self, port: int, ca: str = "ca", user: str | None = "admin", timeout: float = 60) -> http.client.HTTPSConnection:
        tls = ssl.create_default_context(cafile=self.dir / f"{ca}.crt")
        if user:
            tls.load_cert_chain(self.dir / f"{user}.crt", self.dir / f"{user}.key")
        return http.client.HTTPSConnection("127.0.0.1", port, context=tls, timeout=timeout)

    def call(self, port: int, method: str, path: str, body: object = None) -> bytes:
        """One request of the administrator. Raises HTTPException unless it succeeds."""
        with closing(self.connect(port)) as connection:
            return send(connection, method, path, body)

    def items(self, port: int, path: str) -> list[dict[str, Any]]:
        return list(json.loads(self.call(port, "GET", path))["items"])

    def start(self, name: str, *command: str) -> None:
        """Without a command, starts the one that the name had before."""
        self.commands[name] = list(command) or self.commands[name]
        with open(self.dir / f"{name}.log", "a") as log:
            self.processes[name] = subprocess.Popen(self.commands[name], cwd=self.dir, text=True, stdout=log, stderr=log, stdin=subprocess.DEVNULL)

    def stop(self, name: str, signal: int) -> None:
        self.processes[name].send_signal(signal)
        self.reap(name)

    def kill_and_start(self, names: list[str]) -> None:
        for name in names:
            self.stop(name, SIGKILL)
        for name in names:
            self.start(name)

    def has_exited(self, name: str) -> bool:
        return os.waitid(os.P_PID, self.processes[name].pid, os.WEXITED | os.WNOWAIT | os.WNOHANG) is not None

    def require_running(self, name: str) -> None:
        if self.has_exited(name):
            raise PlaneError(f"{name} has exited: {(self.dir / f'{name}.log').read_text()[-1000:]}")

    def reap(self, name: str) -> None:
        # Its CPU time can be read until it is reaped.
        os.waitid(os.P_PID, self.processes[name].pid, os.WEXITED | os.WNOWAIT)
        self.cpu_of_stopped[name] = self.cpu_seconds(name)
        self.processes.pop(name).wait()

    def cpu_seconds(self, name: str) -> float:
        fields = Path(f"/proc/{self.processes[name].pid}/stat").read_text().rsplit(")", 1)[1].split()
        return self.cpu_of_stopped.get(name, 0) + (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def resident_mib(self, name: str) -> int:
        pages = int(Path(f"/proc/{self.processes[name].pid}/statm").read_text().split()[1])
        return pages * os.sysconf("SC_PAGE_SIZE") >> 20

    def wait_ready(self, name: str, port: int) -> None:
        until(f"{name} becomes ready", lambda: self.has_exited(name) or self.call(port, "GET", "/readyz"), 180, 0.25)
        self.require_running(name)

    def start_store(self, is_metastore: bool) -> int:
        port, peer = free_port(), f"http://127.0.0.1:{free_port()}"
        flags = ["--data-dir=store.data", f"--listen-client-urls=http://127.0.0.1:{port}"]
        if is_metastore:
            self.start("etcd", self.sluice, "metastore", "serve", *flags)
        else:
            self.start("etcd", part("etcd"), *flags, f"--advertise-client-urls=http://127.0.0.1:{port}", f"--listen-peer-urls={peer}",
                       f"--initial-advertise-peer-urls={peer}", f"--initial-cluster=default={peer}", "--log-level=error",
                       "--watch-progress-notify-interval=5s", "--quota-backend-bytes=8589934592")
        return port

    def start_apiserver(self, name: str, store: int | list[int], *flags: str) -> int:
        port = free_port()
        servers = ",".join(f"http://127.0.0.1:{member}" for member in (store if isinstance(store, list) else [store]))
        self.start(name, part("kube-apiserver"), f"--etcd-servers={servers}", f"--secure-port={port}", *APISERVER_FLAGS, *flags)
        self.wait_ready(name, port)
        return port

    def write_site(self, apiservers: list[int], port: int, admin_port: int, binary: str = "") -> None:
        """Runs `sluice init` into the directory `site`, with the plane's binary unless another is given."""
        self.site_ports = (port, admin_port)
        self.run(binary or self.sluice, "init", "--kubeconfig", self.kubeconfig(apiservers[0]), "--ca-cert=ca.crt", "--ca-key=ca.key", "--out=site",
                 "--name=prod", f"--listen=127.0.0.1:{port}", f"--admin-listen=127.0.0.1:{admin_port}",
                 *(f"--apiserver=https://127.0.0.1:{it}" for it in apiservers), *os.environ.get("INIT_FLAGS", "").split())

    def init_site(self, apiservers: list[int], port: int, admin_port: int, binary: str = "") -> None:
        """Writes the site, and grants the gateway its rights."""
        self.write_site(apiservers, port, admin_port, binary)
        self.run(part("kubectl"), "--kubeconfig", self.kubeconfig(apiservers[0]), "--cache-dir=kubectl", "apply", "-f", "site/rbac.yaml",
                 "-f", "site/admission.yaml")

    def start_site_copy(self, name: str, is_single: bool) -> int:
        """Starts a gateway on a new copy of the site, which has no state and its own ports. Returns its client port."""
        site = self.dir / name
        if site.exists():
            shutil.rmtree(site)
        shutil.copytree(self.dir / "site", site)
        ports = (free_port(), free_port())
        for file in (site / "sluice.yaml", site / "admin.kubeconfig"):
            text = file.read_text().replace(f":{self.site_ports[0]}", f":{ports[0]}").replace(f":{self.site_ports[1]}", f":{ports[1]}")
            file.write_text(text if is_single else text.replace("singleGateway: true", "singleGateway: false"))
        self.start(name, self.sluice, "run", f"--config={name}/sluice.yaml")
        return ports[0]

    def declare_metastore(self, renews_leases: bool) -> None:
        with open(self.dir / "site/rules/cache.yaml", "a") as policy:
            policy.write("  metastorePrefix: /registry\n")
            if renews_leases:
                policy.write("  nodeLeases: {local: true}\n")

    def tune_site(self) -> None:
        if tune := os.environ.get("TUNE"):
            self.shell(f"cd site && {tune}")

    def start_gateway(self, apiservers: list[int], metastore: int | None = None, renews_leases: bool = False) -> int:
        """With the port of a running metastore, the gateway takes its place."""
        port, self.admin_port = free_port(), free_port()
        self.init_site(apiservers, port, self.admin_port)
        if metastore:
            with open(self.dir / "site/sluice.yaml", "a") as config:
                config.write(f'metastore:\n  dataDir: ../store.data\n  etcd: {{address: "127.0.0.1:{metastore}", insecureLoopback: true}}\n')
            self.declare_metastore(renews_leases)
            self.processes["etcd"].kill()
            self.processes.pop("etcd").wait()
        self.tune_site()
        self.start("gateway", self.sluice, "run", "--config=site/sluice.yaml")
        self.wait_ready("gateway", port)
        return port

    def start_controllers(self, port: int, node_grace_seconds: int | None = None) -> None:
        common = ["--secure-port=0", "--leader-elect=false"]
        grace = [f"--node-monitor-grace-period={node_grace_seconds}s"] if node_grace_seconds else []
        self.start("manager", part("kube-controller-manager"), f"--kubeconfig={self.kubeconfig(port, 'manager')}", *common,
                   "--use-service-account-credentials", "--root-ca-file=ca.crt", "--kube-api-qps=100", *grace)
        self.start("scheduler", part("kube-scheduler"), f"--kubeconfig={self.kubeconfig(port, 'scheduler')}", *common)
        for path in ("configmaps/kube-root-ca.crt", "serviceaccounts/default"):
            self.wait_exists(port, f"/api/v1/namespaces/default/{path}")

    def wait_exists(self, port: int, path: str) -> None:
        until(f"{path} exists", lambda: self.call(port, "GET", path), 180, 0.5)

    def create_application(self, port: int, name: str, replicas: int) -> None:
        for path, body in application_objects(name, replicas).items():
            self.call(port, "POST", path, body)

    def ready_pods(self, port: int) -> int:
        return sum(it["status"].get("readyReplicas", 0) for it in self.items(port, "/apis/apps/v1/deployments?resourceVersion=0"))
