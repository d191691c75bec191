"""Times each command, route and Python call at a usual size and at ten times that, and prints a Markdown table.

    python -m benchmarks.sizes [--project NAME]... [--row TEXT] [--scale FACTOR]

It needs about 2 GB in the temporary directory.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.sizes.coverage import find_unlisted
from benchmarks.sizes.rows import PROJECTS, Project

ROOT = Path(__file__).resolve().parents[2]


def run_module(module: str, arguments: list[str], place: Path) -> None:
    """Run a module of this package in a project, which has its own list of runs."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith("ZRUN_")}
    variables |= {"PYTHONPATH": str(ROOT), "XDG_STATE_HOME": str(place / "state")}
    process = subprocess.run(
        [sys.executable, "-m", f"benchmarks.sizes.{module}", *arguments],
        cwd=place / "project",
        env=variables,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
        check=False,
    )
    if process.returncode:
        sys.exit(f"{' '.join(arguments)} has failed:\n{process.stderr}")


def measure(project: Project, size: int, rows: list[str]) -> list[tuple[float, int]]:
    with tempfile.TemporaryDirectory(prefix="zrun-sizes-") as temporary:
        place = Path(temporary)
        (place / "project").mkdir()
        run_module("projects", [project.name, str(size)], place)
        costs = []
        for row in rows:
            run_module("measure", [row, str(place / "cost.json")], place)
            costs.append(json.loads((place / "cost.json").read_text()))
        return costs


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--project", action="append", choices=[project.name for project in PROJECTS])
    parser.add_argument("--row", default="", help="only the rows that contain this text")
    parser.add_argument("--scale", type=float, default=1.0, help="multiply both sizes by this")
    options = parser.parse_args(arguments)
    if unlisted := find_unlisted():
        sys.exit(f"rows.py neither times nor excuses {', '.join(unlisted)}")

    chosen = [
        (project, rows)
        for project in PROJECTS
        if project.name in (options.project or [project.name])
        and (rows := [row for row in project.rows if options.row in row])
    ]
    if not chosen:
        parser.error(f"no row contains {options.row!r}")

    print("| Sizes | Operation | CPU time | Growth | Peak memory | Growth |\n|---|---|---|---|---|---|")
    for project, rows in chosen:
        usual = max(1, round(project.usual * options.scale))
        label = f"{usual:,} and {10 * usual:,} {project.unit}"
        costs = zip(rows, measure(project, usual, rows), measure(project, 10 * usual, rows), strict=True)
        for row, (usual_s, usual_bytes), (large_s, large_bytes) in costs:
            cpu = f"{large_s:.2f} s | {large_s / usual_s:.1f} x"
            memory = f"{large_bytes / 1e6:.0f} MB | {large_bytes / usual_bytes:.1f} x"
            print(f"| {label} | `{row.replace('/api/jobs/{job}/', '…/')}` | {cpu} | {memory} |", flush=True)
            label = ""


if __name__ == "__main__":
    main()
