"""What the gateway that is never restarted holds over time. None of it may keep growing."""

import json
import os
import sys
import time
from contextlib import suppress
from pathlib import Path
from statistics import median

from soak_actors import Tally
from soak_plane import STEADY, SoakPlane

# From the third quarter of the run to the last, a median may rise by this share and its allowance.
GROWTH_MAX = 0.03
ALLOWANCES = {"resident_mib": 3, "live_heap_kib": 512, "descriptors": 20, "series": 200, "state_kib": 1024, "own_requests_per_second": 5}


def live_heap(pid: int) -> dict[str, int]:
    """Empty unless the binary has live-heap.c."""
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            if os.readlink(descriptor).startswith("/memfd:live-heap"):
                return {"live_heap_kib": int.from_bytes(descriptor.read_bytes(), sys.byteorder) >> 10}
    return {}


class Levels:
    def __init__(self, servers: SoakPlane, tally: Tally) -> None:
        self.servers, self.tally = servers, tally
        self.samples: list[dict[str, int]] = []
        self.own_requests, self.sampled_at = 0, time.monotonic()

    def sample(self) -> None:
        plane, page = self.servers.plane, self.servers.get(STEADY, "/metrics")
        own_requests, now = json.loads(self.servers.get(STEADY, "/admin/v1/report"))["cost"]["ownRequests"], time.monotonic()
        pid, state_bytes = plane.processes[STEADY].pid, 0
        for file in (plane.dir / STEADY / "state").rglob("*"):
            with suppress(FileNotFoundError):
                state_bytes += 0 if file.name == "filler" else file.stat().st_size
        self.samples.append({
            "resident_mib": plane.resident_mib(STEADY), **live_heap(pid), "descriptors": len(os.listdir(f"/proc/{pid}/fd")),
            "series": sum(not line.startswith("#") for line in page.splitlines()), "state_kib": state_bytes >> 10,
            "own_requests_per_second": round((own_requests - self.own_requests) / (now - self.sampled_at))})
        self.own_requests, self.sampled_at = own_requests, now
        # To find what grew, with KEEP=1.
        (plane.dir / f"metrics-{len(self.samples):03}.txt").write_text(page)
        self.tally.log(json.dumps(self.samples[-1]))

    def judge(self) -> None:
        count = len(self.samples)
        for figure in self.samples[0]:
            quarters = [median(sample[figure] for sample in self.samples[count * n // 4:count * (n + 1) // 4]) for n in range(4)]
            self.tally.log(f"{figure}, median of each quarter: {quarters}")
            self.tally.expect("level", quarters[3] <= (1 + GROWTH_MAX) * quarters[2] + ALLOWANCES[figure], f"{figure} still grows")
