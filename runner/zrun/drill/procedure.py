"""The course of a drill: an undisturbed run, one with faults and, if they differ, a second undisturbed one.

A *drill* tests whether a job resumes exactly. `Procedure.run` has these stages:

1. Run the job without faults. This *baseline* shows which ranks and steps exist.
2. Schedule the faults, and make the *disturbed* run with them.
3. Compare the runs' steps, the state that each resume has restored and, if the steps are equal, the saved files.
4. If a difference could be chance, run without faults again. What differs in this *control* too is not the resume's.
"""

import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from zrun.core.errors import Exit, UsageError
from zrun.drill import answer, faults, outcome, protection, runs
from zrun.drill.compare import Check, compare
from zrun.drill.report import Report
from zrun.drill.restores import compare_restores
from zrun.drill.runs import DrillRequest, ProgressCallback, RunResult
from zrun.drill.saved_files import SavedFiles, compare_files
from zrun.formats.script_saves import history
from zrun.spec.job import USUAL_MAX_QUARANTINED

_STEP_EXPECTED_S: Final = 120.0
"""If the baseline shows no step for this long, the user is warned."""
_SHOWN_DIFFERENCES: Final = 3
_STEPS_HINT: Final = (
    "zrun sees the steps of Session, a framework or a torch optimizer, but not in the workers of mp.spawn, or in a "
    "`python` that a shell script starts without a launcher"
)


class UndrilledError(UsageError):
    """The job cannot be drilled because its baseline run is unusable."""

    exit_code = Exit.OWN_FAILURE


class Procedure:
    """One drill, in a new folder. Each run finds the user's files as they were before the drill."""

    def __init__(self, request: DrillRequest, on_progress: ProgressCallback, say: Callable[[str], object]) -> None:
        self._request = request
        self._on_progress = on_progress
        self._say = say
        self._folder = runs.make_folder(request)
        self._first_step_deadline: float | None = None
        """When to warn that no step was seen. It is None again after the first step or the warning."""

    def run(self, requested_faults: Sequence[faults.Fault]) -> Report:
        """Make the runs, compare them, and return the report.

        Raises UsageError if the baseline run is unusable, or lacks the rank or step of a fault.
        """
        with protection.only_drill(self._folder.parent, self._say):
            self._say(f"zrun: running the job without and then with faults, in {self._folder}")
            if self._request.protects_files:
                self._say("zrun: the files that a run changes are kept there, and put back when it ends")

            self._first_step_deadline = time.monotonic() + _STEP_EXPECTED_S
            baseline = self._run(runs.UNDISTURBED)
            require_clean_baseline(baseline)
            schedule = self._schedule(requested_faults, baseline)
            overrides = self._overrides(schedule, baseline)
            disturbed = self._run(runs.DISTURBED, baseline, schedule, overrides)

            outcomes = outcome.outcomes(schedule, disturbed)
            left_out_from = outcome.left_out_from(outcomes)
            # From a skipped batch on, the runs are meant to differ.
            last_comparable_step = None if left_out_from is None else left_out_from - 1
            step_comparison = compare(baseline.run_trace, disturbed.run_trace, until=last_comparable_step)
            restore_check = compare_restores(baseline.run_trace, disturbed.run_trace)

            has_same_steps = disturbed.finished and not step_comparison.differences and left_out_from is None
            saved_files: list[SavedFiles] = []
            files_check = Check(why_not="the runs differ in their steps")
            if has_same_steps:
                saved_files = [self._files_of(baseline), self._files_of(disturbed)]
                files_check = compare_files(*saved_files)

            # `judge` takes the comparison of the baseline with the control, or None while there is no control. In its
            # answer, `resume_difference` is the first difference that it blames on the resume.
            judge = partial(
                answer.judge_resume,
                disturbed.run_trace,
                step_comparison,
                finished=disturbed.finished,
                restores=restore_check,
            )
            judgement = judge(None, files=files_check)
            control = None
            # A wrongly restored state is proof by itself. Any other difference could be chance.
            if (judgement.resume_difference is not None and not restore_check.differences) or files_check.differences:
                self._say("zrun: the runs differ; running without faults again, to see if the script repeats itself")
                control = self._run(runs.CONTROL, baseline)
                require_clean_baseline(control)
                if saved_files:
                    # Compare again, without the files that differ in the control too.
                    files_check = compare_files(saved_files[0], saved_files[1], self._files_of(control))
                judgement = judge(compare(baseline.run_trace, control.run_trace), files=files_check)

        problems = outcome.problems(baseline, disturbed, outcomes, step_comparison)
        problems += [
            f"not restored at step {difference.step} on rank {difference.rank}: the {difference.name}"
            for difference in restore_check.differences[:_SHOWN_DIFFERENCES]
        ]
        problems += [
            f"the saved files differ: {difference}" for difference in files_check.differences[:_SHOWN_DIFFERENCES]
        ]
        if judgement.resume is answer.Resume.STARTED_OVER and not baseline.run_trace.uses_session:
            problems.append(f"the job did not resume: each restart began again at step {baseline.run_trace.start}")

        return Report(
            folder=self._folder,
            baseline_run=baseline,
            disturbed=disturbed,
            outcomes=outcomes,
            step_comparison=step_comparison,
            problems=problems,
            overrides=overrides,
            left_out_from=left_out_from,
            answer=judgement,
            control_run=control,
            restore_check=restore_check,
            saved_files_check=files_check,
        )

    def _files_of(self, run: RunResult) -> SavedFiles:
        """Read the files that a run has written. They were moved aside when the user's own were put back."""
        return SavedFiles(run, protection.run_files_dir(self._folder, run.name))

    def _run(
        self,
        name: str,
        baseline: RunResult | None = None,
        schedule: Sequence[faults.ScheduledFault] = (),
        overrides: Sequence[str] = (),
    ) -> RunResult:
        """Make one run. If files are protected, its changes to them are undone at its end."""
        run = runs.Run(
            self._request, self._folder, name, self._follow, faults=schedule, overrides=overrides, baseline=baseline
        )
        if not self._request.protects_files:
            return run.run()
        with protection.protected(self._folder, name, self._request.caches) as start:
            return run.run(start)

    def _follow(self, name: str, step: int) -> None:
        """Show the progress, and warn once if no step appears.

        A training whose steps cannot be seen would run to its end, in spite of --steps.
        """
        self._on_progress(name, step)
        # `step` is 0 until the first one is complete.
        if self._first_step_deadline is not None and (step or time.monotonic() > self._first_step_deadline):
            self._first_step_deadline = None
            if not step:
                self._say(f"zrun: no step so far. If {name}.log shows some, press Ctrl-C: {_STEPS_HINT}")

    def _schedule(self, requested_faults: Sequence[faults.Fault], baseline: RunResult) -> list[faults.ScheduledFault]:
        """Give each fault its rank and step.

        If only the script saves, the faults follow its first save, or there would be nothing to resume from.
        """
        trace = baseline.run_trace
        after_step = trace.start - 1
        if not (trace.uses_session or trace.uses_framework):
            after_step = min((step for step in _saved_steps(baseline) if step < trace.last_step), default=after_step)

        schedule = faults.schedule_faults(requested_faults, trace.world_size, trace.last_step, after_step)
        for fault in schedule:
            self._say(f"zrun: fault: {fault}")
        return schedule

    def _overrides(self, schedule: Sequence[faults.ScheduledFault], baseline: RunResult) -> list[str]:
        """Return the `--set` options that the disturbed run needs, such as more frequent snapshots."""
        trace = baseline.run_trace
        spec = self._request.spec
        snapshots_are_rare = (trace.uses_session or trace.uses_framework) and spec.checkpoint.memory_every == "auto"
        settings = faults.overrides(schedule, spec.watchdog.patience_s, trace.start if snapshots_are_rare else None)
        if not spec.data.has_limit and any(fault.kind.name == "poison" for fault in schedule):
            settings.append(f"data.max_quarantined={USUAL_MAX_QUARANTINED}")
        return settings


def _saved_steps(result: RunResult) -> list[int]:
    """Return the steps after which the script has saved, as far as zrun has seen that."""
    # The ledger is zrun's log of the script's saves. A `kind` of 0 marks a file that is no part of a checkpoint.
    entries = result.ledger()
    saves = (history.save_of(entry) for entry in entries if entry["event"] == "written" and entry["kind"])
    return [save.step for save in saves if save is not None and save.step]


def require_clean_baseline(baseline: RunResult) -> None:
    """Require a clean baseline run, without which the comparison would be meaningless."""
    reason = str(baseline.verdict.get("reason") or f"zrun ended with code {baseline.code}")
    see_log = f"see {baseline.log}"

    if baseline.has_timed_out:
        raise UndrilledError(
            f"the run without faults did not finish within {baseline.seconds:.0f}s", "use --steps, or increase --within"
        )
    if not baseline.run_trace.steps and baseline.code == Exit.DONE:
        raise UndrilledError(
            "no training step was seen in the run without faults, so there is nothing to drill",
            f"{_STEPS_HINT}. If the script found its training finished, give it a new output folder; {see_log}",
        )
    if not baseline.finished:
        raise UndrilledError(f"the run without faults is {baseline.state}: {reason}", see_log)
    if incidents := [incident for incident in baseline.verdict.get("incidents") or [] if not incident["suspicion"]]:
        raise UndrilledError(f"the run without faults had an incident: {incidents[0]['headline']}", see_log)
