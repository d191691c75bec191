"""`zrun launch --on kubernetes`: the command of every pod that render/job.py generates.

Each pod runs an agent that serves only its workload, the Kubernetes Job. Pod 0 also submits the job, follows it and
exits with its result. The workload's uid is a placement label of the job, by which a replaced pod 0 finds it again.
Any pod fails the workload once `placement.wait` has expired, because the missing pod may be pod 0.
"""

import signal
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace
from tenacity import RetryCallState, Retrying, retry_if_exception_type, wait_fixed

from zrun.cli.launcher.follow import Viewer
from zrun.cli.output import console
from zrun.client import registry
from zrun.client.http import Client
from zrun.client.lookup import Target, token_from_env
from zrun.client.stored import read_spec, read_state
from zrun.core import env
from zrun.core.auth.workload import Workload
from zrun.core.errors import Exit, NotFoundError, UnreachableError, UsageError, ZrunError
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState, ReasonCode
from zrun.core.storage import reads
from zrun.decisions.job.membership.placement import HOST, WORKLOAD
from zrun.decisions.views.decoding import decode_status
from zrun.decisions.views.schema import JobStatus
from zrun.launch import runs
from zrun.launch.choice.by_name import last_of_training
from zrun.launch.choice.decision import describe_changes
from zrun.launch.job_file import JobFile
from zrun.launch.job_file_record import JobFileRecord
from zrun.launch.start import credentials
from zrun.launch.start.checkpoint_dir import check_checkpoints
from zrun.launch.start.plan_check import check_plan
from zrun.launch.supervisor.main import zrun
from zrun.migrations.spec import read_stored_spec
from zrun.spec.job import JobSpec, keep_data_limit, keep_milestones, keep_seeding, spec_to_dict
from zrun.spec.write import to_yaml

POLL_S: Final = 1.0
ABANDONED_S: Final = 15.0
"""A run has lost its pods once all its agents have been disconnected for this long.

A shorter gap may only mean that they are looking for a restarted coordinator.
"""
NODE_WAIT_S: Final = 1800.0
"""The default of `placement.wait`. Kubernetes never replaces the pod of a dead machine that stays registered."""
WATCH_S: Final = 10.0


def run_pod(job_file: JobFile, address: str, workload: str) -> int:
    """Return the job's result, or PREEMPTED to have the pod replaced."""
    index = env.get("JOB_COMPLETION_INDEX")
    if not (index and address and workload):
        raise UsageError(
            "--on kubernetes runs only inside the pods that `zrun render` generates",
            "submit the job with `zrun render --to job FILE -- --image=IMAGE | kubectl apply -f -`",
        )
    if job_file.resume is not None:
        raise UsageError("--resume cannot be used with --on kubernetes", "a pod resumes a preempted run by itself")

    spec = job_file.spec
    placement = replace(spec.placement, labels={**spec.placement.labels, WORKLOAD: workload})
    spec = replace(spec, placement=replace(placement, wait_s=placement.wait_s or NODE_WAIT_S))
    node = Workload(spec.name, workload).node(index)
    labels = [f"--label={key}={value}" for key, value in {HOST: env.get("NODE_NAME"), **spec.placement.labels}.items()]
    # With --own-env, the ranks get this pod's environment instead of the submitter's.
    agent_command = zrun("agent", "--join", address, "--node", node, "--own-env", *labels)

    with Client(address, token_from_env(), timeout_s=30.0) as client:
        # A replacement pod keeps the node's name, but may be on another machine. So clear that name's faults.
        with suppress(ZrunError):
            client.call("POST", f"/api/nodes/{node}/clear")
        submitter = Submitter(client, spec, job_file.runs_dir, job_file.fresh, job_file.additions)
        return run_beside_agent(agent_command, submitter.follow if index == "0" else submitter.watch)


def _announce_retry(state: RetryCallState) -> None:
    assert state.outcome is not None  # tenacity waits only after a completed try
    console.say(f"zrun: {state.outcome.exception()}; retrying")


def _gave_up_waiting(status: JobStatus) -> bool:
    """Return whether the job ended because a pod stayed away, and print a message if so.

    Such a job must not be resumed at once, or it would hold the other pods' GPUs forever.
    """
    if status["state"] != JobState.PREEMPTED or status.get("reason_code") != ReasonCode.WAIT_EXPIRED:
        return False
    console.say(f"zrun: {status['reason']}; failing the workload; delete it and apply it again to resume")
    return True


def run_beside_agent(command: list[str], work: Callable[[], int]) -> int:
    """Run `work` until it returns, SIGTERM arrives or the agent exits. Then wait for the agent to save and leave."""
    code: int = Exit.INTERRUPTED
    with subprocess.Popen(command) as agent:

        def end_work_when_agent_exits() -> None:
            agent.wait()
            signal.raise_signal(signal.SIGTERM)

        try:
            # SIGTERM then raises KeyboardInterrupt in `work`.
            signal.signal(signal.SIGTERM, signal.default_int_handler)
            for number in (signal.SIGUSR1, signal.SIGUSR2):
                signal.signal(number, lambda received, _: agent.send_signal(received))
            threading.Thread(target=end_work_when_agent_exits, daemon=True).start()
            code = work()
        except KeyboardInterrupt:
            pass
        finally:
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            agent.terminate()
    # After SIGTERM or the agent's exit, the job has no result yet. PREEMPTED has Kubernetes replace the pod.
    return Exit.PREEMPTED if code == Exit.INTERRUPTED else code


@dataclass(frozen=True, slots=True)
class Submitter:
    """Finds, resumes or submits the run of a workload. A replacement pod can repeat any step."""

    client: Client
    spec: JobSpec
    parent: Path
    """The directory that holds the run directories."""
    fresh: bool
    additions: JobFileRecord = field(default_factory=JobFileRecord)
    """What the command line and the shell add to the job file. It is stored with the run."""

    def follow(self) -> int:
        """On pod 0: start the run, follow it, and return the pod's exit code."""
        retrying = Retrying(
            retry=retry_if_exception_type(UnreachableError), wait=wait_fixed(5 * POLL_S), before_sleep=_announce_retry
        )
        folder, continued = retrying(self.start)
        target = Target(folder.job, self.spec.name, folder, self.client.address)
        registry.register(folder.job, self.spec.name, folder.root, coordinator=self.client.address)
        # The viewer is not the job's owner, so a signal ends only the viewer, and sends no command to the job.
        code = Viewer(target, owns_job=False, has_earlier_attempts=continued).run()
        return Exit.TIMED_OUT if code == Exit.PREEMPTED and _gave_up_waiting(target.status()) else code

    def watch(self) -> int:
        """On the other pods: return only if the run gives up waiting for a pod.

        A run that had given up before this pod saw it live does not count, because pod 0 may be about to resume it.
        """
        own_run = None
        was_live = False
        while True:
            with suppress(ZrunError, OSError):
                own_run = own_run or self._own_run(runs.find_runs(self.parent, self.spec.name))
                if own_run is not None:
                    status = decode_status(self.client.status(own_run.job))
                    was_live |= status["state"] not in FINAL
                    if was_live and _gave_up_waiting(status):
                        return Exit.TIMED_OUT
            time.sleep(WATCH_S)

    def _own_run(self, candidates: list[RunFolder]) -> RunFolder | None:
        return next((run for run in candidates if _workload_of(run) == self.spec.placement.labels[WORKLOAD]), None)

    def start(self) -> tuple[RunFolder, bool]:
        """Return the run, and whether it existed before.

        The first case that applies decides:

            this workload has a run, so pod 0 was replaced   keep it; submit or resume it if that is still needed
            an earlier workload has run the same training    unless `fresh`, await its end, and resume it if it was
                                                             preempted or has lost its pods
            otherwise                                        submit a new run
        """
        earlier = runs.find_runs(self.parent, self.spec.name)
        if (own_run := self._own_run(earlier)) is not None:
            state = self._state(own_run)
            if state is None:
                self._submit(own_run)
            elif state == JobState.PREEMPTED:
                self._resume(own_run)
            return own_run, True

        job_file = JobFile(self.parent, self.spec, additions=self.additions)
        submitted = [run for run in job_file.past_runs() if reads.exists(run.folder.verdict_file)]
        last_run = last_of_training(submitted)
        if last_run is not None and not self.fresh and self._wait_until_resumable(last_run.folder):
            if last_run.differences:
                console.say(f"zrun: warning: {describe_changes(last_run)}")
            self._resume(last_run.folder)
            return last_run.folder, True
        if last_run is None and submitted:
            console.say(f"zrun: {submitted[0].job} is another training: {submitted[0].differences}")

        check_checkpoints(self.spec.checkpoint, self.spec.name, None, fresh=self.fresh)
        folder = runs.make_folder(self.parent, self.spec.name)
        # Print the plan's warnings, without assuming that the ranks have this machine's memory.
        check_plan(self.spec, folder, here=False)
        stored = credentials.withhold(folder, self.spec)
        runs.write_job(folder, spec_to_dict(stored), to_yaml(stored))
        self.additions.write(folder)
        self._submit(folder)
        return folder, False

    def _state(self, run: RunFolder) -> str | None:
        """Return None if the run was never submitted. Raises UsageError if the coordinator lost an unfinished run."""
        with suppress(NotFoundError):
            return decode_status(self.client.status(run.job))["state"]
        state = read_state(run) or None
        # A run that has ended for good needs no coordinator. A live or preempted one cannot continue without it.
        if state is None or state in FINAL - {JobState.PREEMPTED}:
            return state
        raise UsageError(
            f"{run.job} is {state}, but the coordinator at {self.client.address} does not know it",
            "render with `-- --fresh`; `--set checkpoint.resume=DIR` starts from its checkpoints",
        )

    def _wait_until_resumable(self, run: RunFolder) -> bool:
        """Wait for another workload's run to end, and return whether to resume it. Its pods may still be saving."""
        pod_seen_at = time.monotonic()
        has_stopped_it = False
        if self._state(run) not in FINAL:
            console.say(f"zrun: {run.job} is live in another workload; waiting until that one is deleted")
        while (state := self._state(run)) not in FINAL:
            nodes = self.client.call("GET", "/api/nodes")["nodes"]
            if any(run.job in node["jobs"] and node["state"] != "away" for node in nodes):
                pod_seen_at = time.monotonic()
            elif not has_stopped_it and time.monotonic() - pod_seen_at >= ABANDONED_S:
                # Its pods are gone, so the run would wait for them in vain. Stop it, so that it can be resumed here.
                with suppress(UsageError):  # it has just ended
                    self.client.send_command(run.job, "stop", {"now": True})
                    has_stopped_it = True
            time.sleep(POLL_S)

        if state == JobState.PREEMPTED or (has_stopped_it and state == JobState.STOPPED):
            return True
        console.say(f"zrun: the last run of {self.spec.name}, {run.job}, is {state}")
        return False

    def _resume(self, run: RunFolder) -> None:
        check_checkpoints(self.spec.checkpoint, self.spec.name, run.job, fresh=self.fresh)
        stored_spec = read_stored_spec(run)
        resumed = keep_data_limit(keep_milestones(keep_seeding(self.spec, stored_spec), stored_spec), stored_spec)
        spec = spec_to_dict(resumed)
        options = {"spec": spec, "unasked": True}
        self.client.send_command(run.job, "resume", {"options": options, "secrets": self._secrets()})
        stored = credentials.withhold(run, resumed)
        runs.write_job(run, spec_to_dict(stored), to_yaml(stored))
        self.additions.write(run)
        console.say(f"zrun: {run.job}: resuming in {run.root}")

    def _submit(self, run: RunFolder) -> None:
        body = {"spec": spec_to_dict(self.spec), "run_dir": str(run.root), "fresh": self.fresh}
        self.client.submit({**body, "secrets": self._secrets()})
        console.say(f"zrun: {run.job}: a new run in {run.root}")

    def _secrets(self) -> dict[str, str]:
        return env.select(self.spec.secret_names)


def _workload_of(run: RunFolder) -> Any:
    return read_spec(run)["placement"]["labels"].get(WORKLOAD)
