"""`zrun launch --on slurm` outside an allocation: submits a batch script and follows the job.

Exiting does not cancel the Slurm job. Its run is found by the Slurm job id stored in the run directory.
"""

import time
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final

from zrun.cli.launcher.follow import Viewer
from zrun.cli.output import console
from zrun.client import registry
from zrun.client.job import final_code
from zrun.client.lookup import Target, coordinator_responds
from zrun.client.slurm_commands import ENDED, FORGOTTEN, describe, run
from zrun.client.stored import read_verdict
from zrun.core import env
from zrun.core.errors import Exit, UnreachableError, UsageError, ZrunError
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState
from zrun.formats import other_runs
from zrun.launch import runs
from zrun.launch.supervisor import batch_host
from zrun.launch.supervisor.start import last_lines
from zrun.render import slurm
from zrun.render.target import RenderRequest

POLL_S: Final = 2.0
LONGEST_POLL_S: Final = 60.0
"""Polling slows down while nothing changes, because every query loads slurmctld."""
REQUEUE_WAIT_S: Final = 20.0
"""How long to wait for Slurm to end or requeue the job after its run finishes."""
ALLOCATED_STATES: Final = frozenset({"RUNNING", "COMPLETING", "RESIZING", "SIGNALING", "STAGE_OUT"})
SILENT: Final = "UNKNOWN"
"""Pseudo-state for an unreachable slurmctld, such as during its restart. Jobs keep running without it."""


def submit(asked: RenderRequest, folder: Path, *, detach: bool, as_json: bool) -> int:
    """Submit the job and return its final exit code across requeues. With `detach`, return immediately."""
    in_job_file = slurm.job_options(asked.spec)
    inherited = ((option, env.get(name)) for name, option in slurm.VARIABLES.items() if option not in in_job_file)
    made = slurm.render(replace(asked, options=tuple(f"{option}={value}" for option, value in inherited if value)))
    for hint in made.hints:
        console.say(f"zrun: {hint}", "yellow")
    done = run("sbatch", "--parsable", *slurm.sbatch_arguments(asked.spec), text=made.text)
    if done.returncode:
        hint = "use `--on slurm` on a machine where sbatch and `scontrol ping` work" * (done.returncode == 127)
        raise UsageError(done.stderr.strip() or f"sbatch exited with {done.returncode}", hint)
    job, _, cluster = done.stdout.strip().partition(";")
    where = f"-M {cluster} " if cluster else ""
    console.say(f"zrun: Slurm job {job}; `scancel {where}{job}` stops it, with only Slurm's KillWait for a save")
    if detach:
        console.put_json({"slurm_job": job}) if as_json else console.put(job)
        return Exit.DONE
    try:
        return SlurmFollower(job, asked.spec.name, folder, as_json, cluster).follow()
    except KeyboardInterrupt:
        console.say(f"zrun: detached; Slurm job {job} keeps running")
        return Exit.INTERRUPTED


@dataclass(slots=True)
class SlurmFollower:
    """Follows one Slurm job from outside its allocation, across requeues."""

    job: str
    name: str
    runs: Path
    as_json: bool
    cluster: str = ""
    _last_message: str = ""
    _unchanged_s: float = 0.0
    _seen: set[str] = field(default_factory=set)

    def follow(self) -> int:
        """Follow the job until Slurm reports a final state, and return the run's exit code."""
        code: int | None = None
        while True:
            facts = self._poll()
            state = facts.get("JobState", "")
            ended = not state or state in ENDED
            folder = self._folder() if ended or state == "RUNNING" else None
            begun = runs.read_slurm_job(folder) if folder is not None else None
            if folder is not None and begun is not None and state == "RUNNING":
                if str(begun.restarts) == facts.get("Restarts") and coordinator_responds(folder):
                    code = self._view(folder)
                    continue
                if not self.cluster:  # on another cluster, the id means another job
                    batch_host.requeue_if_lost(begun)
            elif ended:
                return self._finish(state, folder, code)
            pause_s = min(LONGEST_POLL_S, max(POLL_S, self._unchanged_s / 5))
            self._unchanged_s += pause_s
            time.sleep(pause_s)

    def _poll(self) -> dict[str, str]:
        """Query the job. Print each state change, with the reason while the job is waiting."""
        facts = describe(self.job, self.cluster) or {"JobState": SILENT}
        if facts.get("JobState") == FORGOTTEN:
            return {}
        state = facts.get("JobState", "")
        text = state if state in ALLOCATED_STATES | ENDED else f"{state} ({facts.get('Reason')})"
        if state == SILENT:
            text = "slurmctld does not answer; running jobs are not affected, retrying"
        if text != self._last_message:
            self._last_message, self._unchanged_s = text, 0.0
            console.say(f"zrun: {time.strftime('%H:%M:%S')} Slurm job {self.job}: {text}")
        return facts

    def _folder(self) -> RunFolder | None:
        found = runs.find_runs(self.runs, self.name)
        return next((run for run in found if (of := runs.read_slurm_job(run)) and of.id == self.job), None)

    def _view(self, folder: RunFolder) -> int | None:
        """Follow the run. Return None if the coordinator vanishes without a verdict, as when the first node fails."""
        if not (again := folder.job in self._seen):
            registry.register(folder.job, self.name, folder.root)
        self._seen.add(folder.job)
        viewer = Viewer(
            Target(folder.job, self.name, folder),
            owner=False,
            outside_allocation=True,
            as_json=self.as_json,
            continued=again,
            gives_way=partial(_gives_way, folder),
        )
        try:
            code = viewer.run()
        except UnreachableError:
            time.sleep(POLL_S)
            return None
        except ZrunError as error:
            console.say(f"zrun: {error}")
            return None
        if code == Exit.INTERRUPTED:
            raise KeyboardInterrupt
        self._wait_for_slurm()
        return code

    def _wait_for_slurm(self) -> None:
        """Wait for Slurm to end or requeue the job after its run has finished."""
        until = time.monotonic() + REQUEUE_WAIT_S
        while time.monotonic() < until and self._poll().get("JobState") == "RUNNING":
            time.sleep(POLL_S)

    def _finish(self, state: str, folder: RunFolder | None, code: int | None) -> int:
        """Return the final exit code. `code` is the result of the last viewer, if any."""
        if folder is not None and (verdict := read_verdict(folder))["state"] in FINAL:
            if code != final_code(verdict):  # it finished before a viewer attached
                code = Viewer(Target(folder.job, self.name, folder), owner=False, as_json=self.as_json).run()
            if verdict["state"] == JobState.PREEMPTED:
                console.say("zrun: Slurm did not requeue the job; run `zrun launch` with the same file to resume")
            return code
        log = describe(self.job, self.cluster).get("StdOut")
        tail = "".join(f"\n    {line}" for line in last_lines(Path(log), 12)) if log else ""
        raise ZrunError(f"Slurm job {self.job} is {state or 'gone'}, but its run did not finish{tail}")


def _gives_way(folder: RunFolder) -> bool:
    """Whether the batch script drops this run for an unfinished one."""
    if job := other_runs.read_match(folder):
        console.say(f"zrun: the script has begun the training of {job}, so that run continues in place of {folder.job}")
    return bool(job)
