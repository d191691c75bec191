"""Measures what snapshots and faults cost on one GPU, and prints each figure beside its baseline and its target.

python -m benchmarks.gpu                            all parts but small-trainer
python -m benchmarks.gpu trainer --stacks           one part, with a profile of its restarts
python -m benchmarks.gpu --report first second      only the report, from the results of earlier runs
python -m benchmarks.gpu --tiny --scale 0.3         a rehearsal on CPUs
"""

import argparse
import signal
import sys
import tempfile
import time
import traceback
from contextlib import ExitStack
from pathlib import Path

from benchmarks.gpu import report
from benchmarks.gpu.job import JobError
from benchmarks.gpu.parts import DEFAULT_PARTS, PARTS, Bench

_MIN_PART_S = 15
"""No part is started with less time left."""


def parse_options(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("parts", nargs="*", metavar="PART", help=f"any of {', '.join(PARTS)}")
    add("--results", type=Path, default=Path("dist/gpu"), help="the folder for events and logs (default: %(default)s)")
    add(
        "--report", type=Path, nargs="+", metavar="FOLDER", help="run nothing; a later folder's job replaces a former's"
    )
    add("--work", type=Path, help="a folder that keeps the model and the compiler's cache (default: a temporary one)")
    add("--limit", type=float, default=560, metavar="SECONDS", help="of the whole command (default: %(default)s)")
    add("--scale", type=float, default=1, help="multiplies the time for which each job trains")
    add("--pairs", type=int, help="of the small jobs (default: 2 with Session, and 1 with Trainer)")
    add("--zrun-args", default="", metavar="WORDS", help="as in --zrun-args='--set checkpoint.memory_every=10s'")
    add("--writer", choices=("process", "thread"), default="process", help="where the baseline writes its checkpoints")
    add("--stacks", action="store_true", help="sample the main thread's stack during each restart, which slows it")
    add("--tiny", action="store_true", help="use tiny models")
    add("--device", choices=("cuda", "cpu"), help="(default: cpu with --tiny, and else cuda)")
    options = parser.parse_intermixed_args(arguments)
    if unknown := [name for name in options.parts if name not in PARTS]:
        parser.error(f"there is no part {unknown[0]}; choose from {', '.join(PARTS)}")
    if missing := [folder for folder in options.report or () if not folder.is_dir()]:
        parser.error(f"{missing[0]} is not a folder")
    options.device = options.device or ("cpu" if options.tiny else "cuda")
    return options


def run_parts(bench: Bench) -> bool:
    """Return whether all parts have succeeded."""
    failed = []
    for name in bench.options.parts or DEFAULT_PARTS:
        began_at = time.monotonic()
        if began_at + _MIN_PART_S > bench.deadline:
            print(f"{name} was skipped, because the command's time limit is near", flush=True)
            failed.append(name)
            continue
        try:
            PARTS[name](bench)
        except JobError as error:
            print(f"{name} has failed: {error}", flush=True)
            failed.append(name)
        except Exception:  # the other parts are still worth running
            traceback.print_exc()
            failed.append(name)
        try:
            print(report.describe_part(name, report.read_results([bench.options.results])))
        except Exception:  # its events are stored, so the report can be repeated
            traceback.print_exc()
        print(f"{name} took {time.monotonic() - began_at:.0f} s\n", flush=True)
    return not failed


def main(arguments: list[str] | None = None) -> int:
    options = parse_options(arguments)
    if options.report:
        results = report.read_results(options.report)
        for name in options.parts or PARTS:
            if text := report.describe_part(name, results):
                print(text, end="\n\n")
        print(report.format_table(results))
        return 0

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the running job is ended too
    with ExitStack() as stack:
        work = options.work or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="gpu-benchmark-")))
        for folder in (work, options.results):
            folder.mkdir(parents=True, exist_ok=True)
        has_succeeded = run_parts(Bench(options, work.resolve(), time.monotonic() + options.limit))
        print(report.format_table(report.read_results([options.results])), flush=True)
    return 0 if has_succeeded else 1


if __name__ == "__main__":
    sys.exit(main())
