"""Describes crowds of clients, and runs them with the program in ../load/crowd-load."""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import TypedDict

from harness.plane import Plane, PlaneError, part


@dataclass
class Step:
    """One request, or the pages of one list.

    In the path and the body, `{round}` is the number of the crowd's round, `{item}` that number modulo `modulo`,
    `{worker}` the worker's number, and `{version}` the resource version of its last list.
    """

    method: str
    path: str
    body: str = ""
    headers: Mapping[str, str] = field(default_factory=dict)
    modulo: int = 1
    # A watch counts as a success once it has sent this text.
    until: str = ""
    # The rounds take these in turn as `{choice}`.
    choices: list[str] = field(default_factory=list)


@dataclass
class Crowd:
    """Clients that each repeat the same steps. All times are in seconds."""

    name: str
    steps: list[Step]
    clients: int = 1
    # Those of each client, which share its connection.
    workers: int = 1
    # One for each client.
    tokens: list[str] = field(default_factory=list)
    # The name under which the plane has issued it.
    certificate: str = ""
    # Each worker starts at a random moment within this time.
    spread: float = 0
    # Between two rounds of a worker.
    pause: float = 0
    # Of the whole crowd. With 0, it runs until the time is up.
    rounds: int = 0
    # Of a request, including its retries. With 0, there is none.
    timeout: float = 0
    # After a failure, as an informer does. Otherwise a worker only pauses.
    backs_off: bool = True
    # HTTP/1.1 with a new connection for each request, instead of HTTP/2.
    reconnects: bool = False
    # Bytes a second. With 0, as fast as possible.
    read_rate: int = 0
    # Its clients connect before its time starts, and a worker goes on once its watch has started.
    is_batch: bool = False
    # It also repeats a request that has timed out in the apiserver, as a controller does.
    persists: bool = False


class Summary(TypedDict):
    """What one crowd has seen. README.md describes the fields."""

    done: int
    failed: int
    failed_steps: dict[str, int]
    served: int
    codes: dict[str, int]
    mib: float
    gap_ms: int
    p50_ms: float
    p90_ms: int
    max_ms: int
    # Until its last worker has ended.
    total_ms: float


def get(path: str, headers: Mapping[str, str] | None = None, modulo: int = 1, until: str = "") -> Step:
    return Step("GET", path, headers=headers or {}, modulo=modulo, until=until)


def post(path: str, body: object, modulo: int = 1) -> Step:
    return Step("POST", path, json.dumps(body), {"Content-Type": "application/json"}, modulo)


def patch(path: str, body: object, modulo: int = 1, content_type: str = "application/merge-patch+json") -> Step:
    return Step("PATCH", path, json.dumps(body), {"Content-Type": content_type}, modulo)


class Load:
    """A running process of crowds, whose workers are spread over the ports."""

    def __init__(self, plane: Plane, name: str, ports: list[int], seconds: float, crowds: list[Crowd]) -> None:
        self.plane = plane
        self.name = name
        self.report_file = plane.dir / f"{name}.report.json"
        self.report_file.unlink(missing_ok=True)
        plan_file = plane.dir / f"{name}.plan.json"
        servers = [f"https://127.0.0.1:{port}" for port in ports]
        plan = {"servers": servers, "ca_file": "ca.crt", "seconds": seconds, "crowds": [asdict(crowd) for crowd in crowds]}
        plan_file.write_text(json.dumps(plan))
        plane.start(name, part("crowd-load"), str(plan_file), str(self.report_file))

    def has_ended(self) -> bool:
        return self.plane.has_exited(self.name)

    def report(self) -> dict[str, Summary]:
        """Waits for the end, and returns each crowd's summary by its name."""
        self.plane.reap(self.name)
        if not self.report_file.exists():
            raise PlaneError(f"the clients of {self.name} have failed: {(self.plane.dir / f'{self.name}.log').read_text()[-1000:]}")
        return dict(json.loads(self.report_file.read_text()))
