#!/usr/bin/env python3
"""Runs the fuzz targets with coverage feedback, in a binary that cargo-fuzz builds.

  run    fuzzes each target in turn, and prints its executions and coverage
  keep   adds the small inputs of earlier runs that cover the most new code to the corpus

Coverage counts the edges of the control flow graph, including those of dependencies and oracles.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
CORPUS = HERE / "corpus"

# The gate replays the corpus, so one call of `keep` adds little to a target.
KEPT_INPUTS_MAX = 12
KEPT_BYTES_MAX = 200

ESCAPES = {ord("\n"): r"\n", ord("\r"): r"\r", ord("\\"): r"\\", ord("#"): r"\x23"}


class FuzzError(Exception):
    """libFuzzer found a failing input, or could not run."""


def escape(data: bytes) -> str:
    """An input as one line of a corpus file."""
    line = "".join(ESCAPES.get(byte, chr(byte) if 32 <= byte < 127 else f"\\x{byte:02x}") for byte in data)
    # Editors drop a trailing space.
    return re.sub(" $", r"\\x20", line)


def build(directory: Path) -> Path:
    """Builds the instrumented binary, and returns its path."""
    tool = subprocess.check_output([ROOT / ".ci/tool.sh", "cargo-fuzz"], text=True).strip()
    host = subprocess.check_output(["rustc", "--print", "host-tuple"], text=True).strip()
    # Sanitizers need a nightly compiler. With cfg(fuzzing), dependencies may skip their checks.
    options = ["--dev", "--sanitizer=none", "--no-cfg-fuzzing", "--features=libfuzzer", f"--target={host}"]
    # libFuzzer itself is optimized, because it scans every counter after each input.
    env = {"CXXFLAGS": "-O2", "CARGO_INCREMENTAL": "0", **os.environ}
    subprocess.run([tool, "build", *options, f"--fuzz-dir={HERE}", f"--target-dir={directory}"], env=env, check=True)
    return directory / host / "debug/libfuzzer"


@dataclass
class Target:
    name: str
    binary: Path
    # Holds what outlasts a run: new inputs, logs and the last failing input.
    state: Path
    scratch: Path

    def call(self, step: str, *arguments: str | Path, **variables: str) -> str:
        """Runs the binary, and returns its log."""
        log, failure = self.state / f"{step}.log", self.scratch / "failure"
        env = {**os.environ, "SLUICE_FUZZ_TARGET": self.name, "TMPDIR": str(self.scratch), **variables}
        command = [self.binary, "-timeout=60", f"-exact_artifact_path={failure}", *arguments]
        with log.open("w") as output:
            # SIGPIPE stays ignored, as Rust's own `main` would have it.
            status = subprocess.call(command, env=env, stdout=output, stderr=output, restore_signals=False)
        text = log.read_text(errors="replace")
        if status == 0 and not failure.exists():
            return text
        lines = [f"{self.name} FAILED with status {status}; the end of {log}:", *text.splitlines()[-30:]]
        if failure.exists():
            shutil.copy(failure, self.state)
            lines += [f"to keep it, add this line to e2e/fuzz/corpus/{self.name}/found.txt:", escape(failure.read_bytes())]
        raise FuzzError("\n".join(lines))

    def prepare(self) -> None:
        (self.state / "inputs").mkdir(parents=True, exist_ok=True)
        self.call("export", SLUICE_FUZZ_EXPORT=str(self.scratch))

    def run(self, seconds: int, seed: int) -> str:
        options = (self.scratch / "options").read_text().splitlines()
        options += [f"-max_total_time={seconds}", f"-seed={seed}"]
        log = self.call("run", *options, self.state / "inputs", self.scratch / "seeds")
        (_, before), (executions, after) = re.findall(r"^#(\d+)\s+(?:INITED|DONE) +cov: (\d+)", log, re.MULTILINE)
        return f"seed={seed} seconds={seconds} executions={executions} edges={after} ({before} at the start)"

    def keep(self) -> str:
        small, control = self.scratch / "small", self.scratch / "control"
        small.mkdir()
        for path in (self.state / "inputs").iterdir():
            if path.stat().st_size <= KEPT_BYTES_MAX:
                shutil.copy(path, small)
        options = ["-set_cover_merge=1", "-use_counters=0", f"-merge_control_file={control}"]
        self.call("keep", *options, self.scratch / "seeds", small)
        coverage = read_coverage(control)
        covered = {edge for path, edges in coverage.items() if path.parent != small for edge in edges}
        before, kept = len(covered), 0
        while kept < KEPT_INPUTS_MAX:
            best = max(coverage, key=lambda path: len(coverage[path] - covered))
            if coverage[best] <= covered:
                break
            covered |= coverage[best]
            kept += 1
            with (CORPUS / self.name / "coverage.txt").open("a") as corpus:
                print(escape(best.read_bytes()), file=corpus)
        return f"kept {kept} inputs, which add {len(covered) - before} edges"


def read_coverage(control: Path) -> dict[Path, set[int]]:
    """Reads a merge's control file: two counts, the inputs' paths, and then "FT INDEX EDGE..." for each."""
    lines = control.read_text().splitlines()[2:]
    rows = (line.split() for line in lines if line.startswith("FT "))
    return {Path(lines[int(row[1])]): set(map(int, row[2:])) for row in rows}


def main() -> int:
    known = sorted(path.name for path in CORPUS.iterdir() if path.is_dir())
    directory = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve() / "libfuzzer"
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("action", choices=["run", "keep"])
    parser.add_argument("targets", nargs="*", help=f"default: {', '.join(known)}")
    parser.add_argument("--seconds", type=int, default=60, help="divided between the targets (default: 60)")
    parser.add_argument("--seed", type=int, default=1, help="default: 1")
    parser.add_argument("--binary", type=Path, help="use this binary instead of building one")
    args = parser.parse_intermixed_args()
    names = args.targets or known
    for name in set(names) - set(known):
        parser.error(f"unknown target {name!r}: use {', '.join(known)}")
    binary = args.binary.resolve() if args.binary else build(directory)
    # To libFuzzer, zero means no limit.
    seconds = max(1, args.seconds // len(names))
    status = 0
    for name in names:
        with tempfile.TemporaryDirectory() as scratch:
            target = Target(name, binary, directory / "runs" / name, Path(scratch))
            try:
                target.prepare()
                result = target.run(seconds, args.seed) if args.action == "run" else target.keep()
                print(f"{name}: {result}", flush=True)
            except FuzzError as error:
                print(error, file=sys.stderr)
                status = 1
    return status


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (OSError, subprocess.CalledProcessError) as failed:
        sys.exit(f"error: {failed}")
