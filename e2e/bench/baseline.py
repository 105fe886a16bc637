#!/usr/bin/env python3
"""Compares the rows of the watch cache that SLUICE and BASELINE have given. See README.md."""

import argparse
import sys
from collections import defaultdict
from pathlib import Path

from harness.comparison import Comparison, print_comparisons, rounds_max
from harness.kept_runs import read_rows
from harness.plane import PlaneError

# A row is compared by the first of these fields that it has.
FIGURES = {"pid_cpu_us": "CPU, us", "grown_bytes": "bytes", "kib_each": "KiB each", "grown_mib": "MiB", "p50_ms": "median, ms"}


def read_comparisons(file: Path, cases: list[str]) -> dict[str, Comparison]:
    """Those of the cases that begin with one of these names, or of all."""
    samples: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for row in read_rows(file):
        field = next((field for field in FIGURES if field in row), None)
        # Only read-load's rows of the cache count forwarded reads.
        is_of_cache = "forwarded" in row or row.get("case") == "small consistent LIST"
        if field and is_of_cache and row["case"].startswith(tuple(cases) or ""):
            if row.get("errors"):
                print(f"A round of {row['label']} in '{row['case']}' is left out, because {row['errors']} requests failed.", file=sys.stderr)
            else:
                samples[f"{row['case']}: {FIGURES[field]}"][row["label"]].append(row[field])
    return {name: Comparison(sides["sluice"], sides["baseline"]) for name, sides in samples.items() if sides["sluice"] and sides["baseline"]}


def main() -> None:
    flags = argparse.ArgumentParser(description=__doc__)
    flags.add_argument("rows", type=Path, help="a file with the output of run.sh")
    flags.add_argument("cases", nargs="*", help="the beginnings of their names; default: all")
    flags.add_argument("--continues-after", type=int, metavar="ROUND", help="instead, print yes if another round should follow this one")
    flags.add_argument("--rounds", type=int, default=3)
    args = flags.parse_intermixed_args()
    comparisons = read_comparisons(args.rows, args.cases)
    if args.continues_after is not None:
        is_noisy = any(compared.is_noisy() for compared in comparisons.values())
        print("yes" if args.continues_after < (rounds_max(args.rounds) if is_noisy else args.rounds) else "no")
    elif comparisons:
        print_comparisons(comparisons)


if __name__ == "__main__":
    try:
        main()
    except (PlaneError, OSError) as error:
        sys.exit(f"baseline: {error}")
