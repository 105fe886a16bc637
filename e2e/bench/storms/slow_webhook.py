"""An admission webhook that allows every update of a workflow, after a delay."""

import json
import ssl
import time
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Event, Thread

from contents import GROUP
from harness.plane import Plane, until

CONFIGURATIONS = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations"


class Server(ThreadingHTTPServer):
    # The apiserver connects once for each call in progress, and a dropped attempt would cost it a second.
    request_queue_size = 256


@contextmanager
def slow_webhook(plane: Plane, port: int, seconds: float, workflow_path: str) -> Iterator[None]:
    """It is in effect when the block begins. The workflow must exist."""
    called = Event()

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def handle(self) -> None:
            # The apiserver closes the connection of a request that has timed out.
            with suppress(OSError):
                super().handle()

        def do_POST(self) -> None:
            review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            review["response"] = {"uid": review.pop("request")["uid"], "allowed": True}
            body = json.dumps(review).encode()
            time.sleep(seconds if called.is_set() else 0)
            called.set()
            self.send_response_only(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(plane.dir / "server.crt", plane.dir / "server.key")
    with Server(("127.0.0.1", 0), Handler) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        client = {"url": f"https://127.0.0.1:{server.server_port}", "caBundle": b64encode((plane.dir / "ca.crt").read_bytes()).decode()}
        webhook = {"name": "slow.example.com", "clientConfig": client, "sideEffects": "None", "admissionReviewVersions": ["v1"],
                   "rules": [{"operations": ["UPDATE"], "apiGroups": [GROUP], "apiVersions": ["v1"], "resources": ["workflows"]}]}
        plane.call(port, "POST", CONFIGURATIONS, {"metadata": {"name": "slow"}, "webhooks": [webhook]})
        until("the apiserver calls the webhook", lambda: plane.call(port, "PATCH", f"{workflow_path}?dryRun=All", {}) and called.is_set(), 60)
        yield
        plane.call(port, "DELETE", f"{CONFIGURATIONS}/slow")
        server.shutdown()
