"""Compares a figure of SLUICE with that of BASELINE, and says whether the rounds are steady enough for that."""

import math
import os
import random
import statistics
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from harness.plane import PlaneError

# A binary must agree with itself within this share, and a smaller difference between two is none.
TOLERANCE = 0.1
SPLITS = 200
# Two halves differ more than two whole runs would. If three splits in four agree, so do about nine pairs of runs in ten.
AGREEING_SHARE = 0.75
# Without ROUNDS_MAX, a noisy figure gets so many times the rounds of a steady one.
ROUNDS_FACTOR = 3


def quotient(above: float, below: float) -> float:
    if above == below:
        return 1
    return above / below if min(above, below) > 0 else math.inf


def spread(samples: Sequence[float]) -> float:
    """By what share the medians of two random halves of one binary's rounds differ. One round shows nothing, and gives infinity."""
    if len(samples) < 2:
        return math.inf
    dice = random.Random(0)
    half = len(samples) // 2
    differences = []
    for _ in range(SPLITS):
        shuffled = dice.sample(samples, len(samples))
        low, high = sorted((statistics.median(shuffled[:half]), statistics.median(shuffled[half:])))
        differences.append(quotient(high, low) - 1)
    return sorted(differences)[round(AGREEING_SHARE * SPLITS)]


@dataclass
class Comparison:
    """One figure of each round, of which less is better."""

    ours: Sequence[float]
    baseline: Sequence[float]

    def ratio(self) -> float:
        return quotient(statistics.median(self.ours), statistics.median(self.baseline))

    def spread(self) -> float:
        return max(spread(self.ours), spread(self.baseline))

    def is_noisy(self) -> bool:
        return self.spread() > TOLERANCE

    def verdict(self) -> str:
        """Noise must not hide a loss that is larger than it."""
        is_noisy = self.is_noisy()
        if self.ratio() > (1 + TOLERANCE) * (1 + self.spread() if is_noisy else 1):
            return "worse"
        if is_noisy:
            return "too noisy"
        return "better" if self.ratio() < 1 / (1 + TOLERANCE) else "same"


def format_spread(share: float) -> str:
    return f"{100 * share:.0f} %" if math.isfinite(share) else "unknown"


def print_comparisons(comparisons: dict[str, Comparison]) -> None:
    """A table with the worst ratio first."""
    width = max(map(len, comparisons))
    print(f"\n| {'Figure':{width}} |    Sluice |  Baseline | Ratio |  Spread | Rounds | Verdict |\n" + "| --- " * 7 + "|")
    for name, compared in sorted(comparisons.items(), key=lambda entry: -entry[1].ratio()):
        print(f"| {name:{width}} | {statistics.median(compared.ours):9.5g} | {statistics.median(compared.baseline):9.5g} "
              f"| {compared.ratio():5.2f} | {format_spread(compared.spread()):>7} | {len(compared.ours):6} | {compared.verdict()} |")


def rounds_max(rounds: int) -> int:
    text = os.environ.get("ROUNDS_MAX") or str(ROUNDS_FACTOR * rounds)
    if not text.isdecimal():
        raise PlaneError(f"ROUNDS_MAX is {text!r}: give a number of rounds")
    return max(rounds, int(text))


def round_numbers(rounds: int, is_noisy: Callable[[], bool]) -> Iterator[int]:
    """Counts from 0. It goes beyond `rounds` while a figure is noisy."""
    for number in range(rounds_max(rounds)):
        if number >= rounds and not is_noisy():
            return
        yield number


def in_turn[Side](sides: Sequence[Side], number: int) -> list[Side]:
    """The order of the sides in a round, so that none always goes first."""
    return list(reversed(sides) if number % 2 else sides)


def binaries() -> dict[str, str]:
    """The paths of `sluice`, and of `baseline` if BASELINE is set."""
    found = {"sluice": os.environ.get("SLUICE") or "target/release/sluice"}
    if baseline := os.environ.get("BASELINE"):
        found["baseline"] = baseline
    for name, path in found.items():
        if not (os.path.isfile(path) and os.access(path, os.X_OK)):
            raise PlaneError(f"{path} is not a program: set {name.upper()} to a binary of Sluice, such as that of make build")
    return {name: os.path.abspath(path) for name, path in found.items()}
