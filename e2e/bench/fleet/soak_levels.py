"""What the gateway that is never restarted holds over time. None of it may keep growing."""

import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from statistics import median

from plane import PlaneError
from soak_actors import Tally
from soak_plane import STEADY, SoakPlane

# From the third quarter of the run to the last, a median may rise by this much.
ALLOWANCES = {"resident_mib": 6, "live_heap_kib": 2048, "descriptors": 20, "series": 300, "state_kib": 1280, "own_requests_per_second": 6}
# The gateway keeps this many profiles, and drops an eighth of them when it needs another.
PROFILES_MAX = 100_000
FILL_CONNECTIONS = 8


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

    def fill_profiles(self) -> None:
        """The churn alone would need 18 hours, and until then the table's growth looks like a leak."""
        with ThreadPoolExecutor(FILL_CONNECTIONS) as pool:
            list(pool.map(self.add_profiles, range(FILL_CONNECTIONS)))
        lines = self.servers.get(STEADY, "/metrics").splitlines()
        profiles = next(int(line.split()[1]) for line in lines if line.startswith("sluice_profile_clients "))
        if not PROFILES_MAX // 8 * 7 <= profiles < PROFILES_MAX:
            raise PlaneError(f"{PROFILES_MAX} clients left {profiles} profiles; check PROFILES_MAX")
        self.tally.log(f"the table of profiles has reached its limit, and keeps {profiles}")

    def add_profiles(self, first: int) -> None:
        with closing(self.servers.plane.connect(self.servers.ports[STEADY])) as connection:
            for number in range(first, PROFILES_MAX + 1, FILL_CONNECTIONS):
                connection.request("GET", "/version", headers={"Impersonate-User": f"client-{number}"})
                connection.getresponse().read()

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
            self.tally.expect("level", quarters[3] <= quarters[2] + ALLOWANCES[figure], f"{figure} still grows")
