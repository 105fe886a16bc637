"""Judges the runs of storms. README.md defines the verdicts."""

import statistics
from dataclasses import dataclass

from crowds import Summary

LEASE_HOLDERS = ("node", "leader")
LEASE_GAP_MS_MAX = 10_000
P90_MS_MAX = 1_000
LATENCY_MS_MAX = 3_000
DIRECT_SHARE_MIN = 2 / 3
# In these, a bystander may be slow as long as none of its requests fails.
MAY_DELAY = ("slow-readers",)


@dataclass
class Run:
    """One storm in one setup. README.md describes the fields."""

    name: str
    setup: str
    round: int
    seconds: int
    limit_mib: int
    kills: int
    exited: list[str]
    peak_mib: dict[str, int]
    bystanders: dict[str, Summary]
    storm: dict[str, Summary]
    setup_seconds: int

    def received_mib(self) -> float:
        return sum(crowd["mib"] for crowd in self.storm.values())

    def has_failed_bystander(self) -> bool:
        return any(seen["failed"] or not seen["done"] for seen in self.bystanders.values())


def direct_mib(run: Run, runs: list[Run]) -> float | None:
    """What the clients of the same storm receive without a gateway, if that has been measured."""
    direct = [other for other in runs if other.setup == "direct" and other.name == run.name and other.seconds == run.seconds]
    return statistics.median(other.received_mib() for other in direct) if direct else None


def verdict(run: Run, runs: list[Run]) -> str:
    if run.kills or run.exited or any(run.bystanders[name]["gap_ms"] > LEASE_GAP_MS_MAX for name in LEASE_HOLDERS):
        return "down"
    is_slow = any(seen["p90_ms"] > P90_MS_MAX or seen["max_ms"] > LATENCY_MS_MAX for seen in run.bystanders.values())
    if is_slow or run.has_failed_bystander():
        return "harmed"
    direct = direct_mib(run, runs)
    if run.setup != "direct" and direct is not None and run.received_mib() < DIRECT_SHARE_MIN * direct:
        return "starved"
    return "calm"


def holds(rounds: list[Run], runs: list[Run]) -> bool:
    """Whether the rounds of one storm in one setup meet the objective."""
    accepted = 0
    for run in rounds:
        result = verdict(run, runs)
        if result == "down":
            return False
        is_excused = result == "harmed" and run.name in MAY_DELAY and not run.has_failed_bystander()
        accepted += result == "calm" or is_excused
    return 3 * accepted >= 2 * len(rounds)


def print_table(names: list[str], runs: list[Run]) -> bool:
    """Returns whether every storm meets the objective in every setup with a gateway."""
    missed = []
    uncompared = []
    print(f"\n{'storm':<18}{'setup':<8}{'slowest bystander':>18}{'apiserver':>12}{'of direct':>11}  verdicts")
    for name in names:
        for setup in dict.fromkeys(run.setup for run in runs if run.name == name):
            rounds = [run for run in runs if run.name == name and run.setup == setup]
            slowest_ms = max(seen["max_ms"] for run in rounds for seen in run.bystanders.values())
            peak_mib = max(run.peak_mib["apiserver"] for run in rounds)
            direct = direct_mib(rounds[-1], runs)
            share = f"{statistics.median(run.received_mib() for run in rounds) / direct:.2f}" if direct else "-"
            print(f"{name:<18}{setup:<8}{slowest_ms:>15} ms{peak_mib:>8} MiB{share:>11}  {' '.join(verdict(run, runs) for run in rounds)}")
            if setup != "direct" and not holds(rounds, runs):
                missed.append(f"{name} ({setup})")
            if direct is None:
                uncompared.append(name)
    if uncompared:
        print(f"Without a direct run, these cannot be found starved: {', '.join(dict.fromkeys(uncompared))}")
    if missed:
        print(f"These miss the objective: {', '.join(missed)}")
    return not missed
