"""Records the golden files of a release; see README.md."""

import json
import lzma
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

from tests.golden import answers, commands, failures, formats, histories, interface, runs, shown, upgrades
from tests.golden.records import jobs

_ARCHIVES = (*runs.RUNS, *commands.COMMANDS, *failures.JOBS, *jobs.JOBS, *upgrades.JOBS)
PARTS = ("interface", "formats", "histories", *_ARCHIVES, "answers", "shown")


def release_name():
    """The version, and the commit too if several share that version."""
    name = version("zrun")
    if "dev" not in name:
        return name
    commit = subprocess.check_output(["git", "rev-parse", "--short=8", "HEAD"], text=True).strip()
    return f"{name}-{commit}"


def as_lines(facts):
    return "".join(f"{fact}\n" for fact in sorted(facts))


def main(parts):
    target = Path(__file__).with_name(release_name())
    target.mkdir(exist_ok=True)
    for part in parts or PARTS:
        if part == "interface":
            (target / "interface.txt").write_text(as_lines(interface.facts()))
            (target / "response-keys.txt.xz").write_bytes(lzma.compress(as_lines(interface.response_keys()).encode()))
        elif part == "formats":
            (target / "formats.jsonl").write_text("".join(f"{json.dumps(sample)}\n" for sample in formats.record()))
        elif part == "histories":
            histories.record_release(target)
        elif part == "answers":
            answers.record(target)
        elif part == "shown":
            shown.record(target)
        elif part in commands.COMMANDS:
            commands.record(part, target / f"command-{part}.tar.xz")
        elif part in failures.JOBS:
            failures.record(part, target / f"failed-{part}.tar.xz")
        elif part in jobs.JOBS:
            jobs.record(part, target / f"records-{part}.tar.xz")
        elif part in upgrades.JOBS:
            upgrades.record(part, target / f"upgrade-{part}.tar.xz")
        else:
            runs.record(part, target / f"run-{part}.tar.xz")


if __name__ == "__main__":
    main(sys.argv[1:])
