"""Measures what each kind of fault costs a scale model of a large job, on three nodes of a real Slurm.

    python -m benchmarks.scale_model zrun FAULT... [--spares 0] [--program zrun]
    python -m benchmarks.scale_model torchrun FAULT... [--save-steps 362]
    python -m benchmarks.scale_model healthy [--pairs 5]

It needs root, bindfs, and what `tests/run --system` installs. scale_model_cluster.py has the proportions.
One job meets the faults in turn, each at its worst moment: just before the next copy that would survive it is complete.

    crash       a rank is killed
    hang        a rank is stopped (zrun only)
    node        a node other than the first loses its power
    first-node  so does the node of the batch script
    notice      Slurm preempts the job, and its nodes lose their power three steps later
    power-loss  they lose it without a notice
    failure     the job fails for good, and all its nodes can write the snapshot (zrun only, as the last fault)

The lost steps include the interrupted one. The first repeated step must give the same weights as before.
`healthy` compares jobs without a fault, in which either zrun or Trainer saves at the same interval.
"""

import argparse
import math
import os
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Final

from benchmarks import pairs
from benchmarks.kills import Mark
from benchmarks.scale_model_cluster import NOTICE_S, SNAPSHOT_STEPS, STEP_S, WRITE_S, ModelJob, model_job
from benchmarks.trainer_kills import LAUNCHERS

COMMON_FAULTS: Final = ("crash", "node", "first-node", "notice", "power-loss")
SIGNALS: Final = {"crash": signal.SIGKILL, "hang": signal.SIGSTOP, "failure": signal.SIGSEGV}
STEPS_PER_DAY: Final = 8640
BEST_SAVE_STEPS: Final = round(math.sqrt(2 * WRITE_S / STEP_S * STEPS_PER_DAY))
"""Young's interval, for one fault a day."""


def wait_for_old_snapshot(job: ModelJob, start: Mark) -> None:
    """Return in the step before a snapshot, once the attempt has had a whole interval."""
    step = (round(start["step"] / SNAPSHOT_STEPS) + 2) * SNAPSHOT_STEPS
    job.reach("begin", step, start["t"])
    time.sleep(STEP_S / 2)


def wait_for_second_checkpoint(job: ModelJob) -> None:
    """Return when its write begins. The first one comes sooner, because no write has been measured yet."""
    seen = set(job.checkpoints.glob("*.tmp"))
    for _ in range(2):
        seen.update(job.until("a timed checkpoint", lambda: set(job.checkpoints.glob("*.tmp")) - seen))


def wait_for_most_of_write(fault: str) -> None:
    notice_s = NOTICE_S if fault == "notice" else 0
    time.sleep(WRITE_S - notice_s - STEP_S)


def strike(job: ModelJob, fault: str) -> None:
    if fault in SIGNALS:
        os.kill(job.ranks()[1]["pid"], SIGNALS[fault])
        return

    first_node = job.ask_slurm("%B")
    nodes = [rank["node"] for rank in job.ranks()]
    if fault == "first-node":
        if first_node not in nodes:
            raise SystemExit("the first node is the spare, so its loss would prove nothing: run this again")
        job.slurm.lose_node(first_node)
    elif fault == "node":
        job.slurm.lose_node(next(node for node in nodes if node != first_node))
    else:
        lose_allocation(job, has_notice=fault == "notice")


def lose_allocation(job: ModelJob, *, has_notice: bool) -> None:
    """The power goes after a notice too, because a process can outlive the kill of a Slurm without cgroups."""
    if has_notice:
        job.slurm.command("scontrol", "requeue", job.slurm_id)
        time.sleep(NOTICE_S)
    for node in job.slurm.nodes:
        job.slurm.lose_node(node)

    job.until("its requeue", lambda: job.ask_slurm("%T") != "RUNNING")
    job.restore_power()


def recover(job: ModelJob, ranks: list[Mark]) -> Mark:
    """Wait until the successors of `ranks` have finished a step, and return the mark of its beginning."""
    old_pids = {rank["pid"] for rank in ranks}

    def new_marks(name: str) -> list[Mark]:
        return [mark for mark in job.marks(name, ranks[0]["t"]) if mark["pid"] not in old_pids]

    job.until("a restart", lambda: len(new_marks("step")) >= len(ranks))
    job.restore_power()

    checksums: dict[tuple[int, int], float] = {}
    for mark in job.marks("step"):
        if checksums.setdefault((mark["step"], mark["rank"]), mark["checksum"]) != mark["checksum"]:
            raise SystemExit(f"the repeated step {mark['step']} has given other weights: see {job.folder}")
    return new_marks("begin")[0]


def describe_write(files: list[Path], struck_at: float) -> str:
    """A write lasts from the creation of its first file to the last byte."""
    if not files:
        return "from memory"

    births = subprocess.check_output(["stat", "--format=%.3W", *files], text=True, env={"LC_ALL": "C"})
    began_at = min(map(float, births.split()))
    ended_at = max(file.stat().st_mtime for file in files)
    text = f"{sum(file.stat().st_size for file in files) / 1e6:.1f} MB written in {ended_at - began_at:.1f} s"
    if ended_at > struck_at:
        return f"{text}, until {ended_at - struck_at:.1f} s after the fault"
    return f"{text}, before the fault"


def measure_fault(job: ModelJob, fault: str) -> Mark:
    """Strike now, and print the cost. Return the first mark of the next attempt, or {} after a failure."""
    ranks = job.ranks()
    struck_at = time.time()
    strike(job, fault)

    if fault == "failure":
        job.wait_for_end()
        start = {}
        manifests = job.checkpoints.glob("step-??????/manifest.json")
        kept_step = max((int(path.parent.name.removeprefix("step-")) for path in manifests), default=0)
    else:
        start = recover(job, ranks)
        kept_step = start["step"] - 1

    reached_step = max(mark["step"] for mark in job.marks("begin") if mark["pid"] == ranks[0]["pid"])
    files = list(job.checkpoints.glob(f"step-{kept_step:06}/*.safetensors"))
    files += job.folder.glob(f"storage/trainer/checkpoint-{kept_step}/*/*.distcp")
    source = describe_write(files, struck_at) if kept_step else "nothing was kept"
    print(f"{fault:12}{reached_step - kept_step:4} steps lost ({reached_step} to {kept_step}): {source}", flush=True)
    return start


def print_pace(job: ModelJob) -> None:
    """A busy machine lengthens the steps, and fewer of them then fit into a timed interval."""
    begins = {(mark["pid"], mark["step"]): mark["t"] for mark in job.marks("begin")}
    periods = [begins[pid, step + 1] - at for (pid, step), at in begins.items() if (pid, step + 1) in begins]
    print(f"the median step took {median(periods):.3f} s", flush=True)


def measure_zrun(folder: Path, options: argparse.Namespace) -> None:
    with model_job(folder) as job:
        job.submit_to_zrun(options.program, STEPS_PER_DAY, spares=options.spares)
        start = job.reach("begin", 1, after=0)
        for fault in options.faults:
            if fault in ("notice", "power-loss"):
                wait_for_second_checkpoint(job)
                wait_for_most_of_write(fault)
            else:
                wait_for_old_snapshot(job, start)
            start = measure_fault(job, fault)
        print_pace(job)


def measure_torchrun(folder: Path, options: argparse.Namespace) -> None:
    """Trainer's saves begin after step 1, which spares the wait for a first interval."""
    with model_job(folder) as job:
        job.submit_to_torchrun(STEPS_PER_DAY, options.save_steps, "--first-save=1")
        start = job.reach("begin", 2, after=0)
        for fault in options.faults:
            job.reach("step", start["step"] - 1 + options.save_steps, start["t"])
            wait_for_most_of_write(fault)
            start = measure_fault(job, fault)
        print_pace(job)


def compare_healthy(folder: Path, options: argparse.Namespace) -> None:
    """Both jobs have two periodic saves, and Trainer's save of the last step."""
    interval = round(10 * WRITE_S / STEP_S)  # as with `every: auto`
    steps = 3 * interval - 1

    def run(launcher: str, pair: int) -> dict[str, float]:
        with model_job(folder / f"{launcher}-{pair}") as job:
            submitted_at = time.time()
            if launcher == "zrun":
                job.submit_to_zrun("zrun", steps, every=f"{interval} steps")
            else:
                job.submit_to_torchrun(steps, interval)
            if job.wait_for_end() != "COMPLETED" or len(job.marks("begin")) != steps * len(job.ranks()):
                raise SystemExit(f"the job was not healthy: see {job.folder}")

            times = {
                "submission to end, s": time.time() - submitted_at,
                "first to last step, s": job.marks("step")[-1]["t"] - job.marks("begin")[0]["t"],
            }
            print(launcher, *(f"{name}: {seconds:.1f}" for name, seconds in times.items()), sep="   ")
            print_pace(job)
            return times

    results, baselines = pairs.alternate(options.pairs, LAUNCHERS, run)
    pairs.print_heading(options.pairs, LAUNCHERS)
    for name in results[0]:
        pairs.print_row(name, [times[name] for times in results], [times[name] for times in baselines])


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(required=True)

    zrun = commands.add_parser("zrun")
    zrun.add_argument("faults", nargs="+", choices=[*COMMON_FAULTS, "hang", "failure"])
    zrun.add_argument("--spares", type=int, choices=(0, 1), default=0)
    zrun.add_argument("--program", default="zrun", help="the zrun of another installation, such as an older release")
    zrun.set_defaults(measure=measure_zrun)

    torchrun = commands.add_parser("torchrun")
    torchrun.add_argument("faults", nargs="+", choices=COMMON_FAULTS)
    torchrun.add_argument("--save-steps", type=int, default=BEST_SAVE_STEPS)
    torchrun.set_defaults(measure=measure_torchrun)

    healthy = commands.add_parser("healthy")
    pairs.add_pairs_option(healthy)
    healthy.set_defaults(measure=compare_healthy, faults=[])

    options = parser.parse_args()
    if "failure" in options.faults[:-1]:
        parser.error("a failure ends the job, so name it last")
    if os.geteuid() or not shutil.which("bindfs"):
        parser.error("run this as root, with bindfs installed")
    return options


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up as on Ctrl-C
    options = parse_options()
    folder = Path(tempfile.mkdtemp(prefix="zrun-bench-"))
    print(f"the logs stay in {folder}", flush=True)
    options.measure(folder, options)


if __name__ == "__main__":
    main()
