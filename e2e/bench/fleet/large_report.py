#!/usr/bin/env python3
"""The medians and ratios of large.py. As a program, it reads that one's saved output from the files that are named."""

import json
import statistics
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from harness.cluster import Row
from harness.comparison import Comparison, print_comparisons
from harness.kept_runs import read_rows
from harness.plane import PlaneError
from production_report import print_table

# For each peer, the programs that are compared.
COMPARED = {"baseline": ("gateway", ["gateway"]), "direct": ("all servers", ["etcd", "apiserver", "gateway"])}


def figures(row: Row, programs: list[str]) -> dict[str, float]:
    cpu, mib, peak = (sum(row[field].get(program, 0) for program in programs) for field in ("cpu", "mib", "peak_mib"))
    return {"cores": cpu / row["seconds"], "MiB": mib} if row["phase"] == "rest" else {"CPU seconds": cpu, "peak MiB": peak}


def format_median(values: list[float]) -> str:
    return f"{statistics.median(values):.5g} ({len(values)})" if values else ""


def phase_lines(rows: list[Row], peer: str, programs: list[str]) -> Iterator[list[str]]:
    for name in figures(rows[0], programs):
        ours, theirs = ([figures(row, programs)[name] for row in rows if row["setup"] == setup] for setup in ("front", peer))
        has_ratio = ours and theirs and statistics.median(theirs)
        ratio = f"{statistics.median(ours) / statistics.median(theirs):.2f}x" if has_ratio else ""
        yield [f"{rows[0]['phase']}: {name}", format_median(ours), format_median(theirs), ratio]


def baseline_comparisons(rows: list[Row]) -> dict[str, Comparison]:
    samples: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for row in rows:
        if row["settled"]:
            for name, value in figures(row, COMPARED["baseline"][1]).items():
                samples[f"{row['phase']}: gateway's {name}"][row["setup"]].append(value)
    return {name: Comparison(setups["front"], setups["baseline"]) for name, setups in samples.items() if setups["front"] and setups["baseline"]}


def print_load(rows: list[Row]) -> None:
    if len({(row["setup"], row["binary"]) for row in rows}) > len({row["setup"] for row in rows}):
        raise PlaneError("a setup has rows of several binaries: name only the files of one")
    comparisons = baseline_comparisons(rows)
    for peer, (title, programs) in COMPARED.items():
        if peer == "baseline" and comparisons:
            print_comparisons(comparisons)
            continue
        compared = [row for row in rows if row["setup"] in ("front", peer)]
        lines = [[title, "front (runs)", f"{peer} (runs)", "ratio"]]
        for phase in dict.fromkeys(row["phase"] for row in compared):
            lines += phase_lines([row for row in compared if row["phase"] == phase], peer, programs)
        if compared:
            print_table(lines)


def print_report(rows: list[Row]) -> None:
    """Raises PlaneError unless every phase has settled."""
    if not rows:
        raise PlaneError("there are no rows: name files with the output of large.py")
    for load in dict.fromkeys(json.dumps(row["load"]) for row in rows):
        print(f"\nmedians with {load}")
        print_load([row for row in rows if json.dumps(row["load"]) == load and row["settled"]])
    if failed := [f"{row['phase']} of {row['setup']} ({row['missing']} watches missing)" for row in rows if not row["settled"]]:
        raise PlaneError(f"these phases did not settle, and are left out: {', '.join(failed)}")


if __name__ == "__main__":
    try:
        print_report([row for name in sys.argv[1:] for row in read_rows(Path(name))])
    except (PlaneError, OSError) as error:
        sys.exit(f"large: {error}")
