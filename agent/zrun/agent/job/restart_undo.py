"""Puts back the script's files once this node's ranks have gone, if the coordinator has ordered that.

Otherwise, after a restart that follows a late error, it lists the changed files, in case the job ends there.
"""

from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Final

from zrun.agent.job.context import Job
from zrun.core.diagnosis.risks import CHANGED_SO_FAR, NOT_PUT_BACK, PUT_BACK
from zrun.core.host.storage_thread import StorageStalledError
from zrun.formats.script_saves import originals
from zrun.formats.script_saves.ledger import Ledger
from zrun.formats.script_saves.restart_undo import Outcome, list_changes, undo_restart
from zrun.wire.report import Doing
from zrun.wire.risks import parse_risk

_HINT: Final = "Check those files before you use them."


class RestartUndo:
    """Runs `undo_restart` on the storage's thread: when the ranks have gone, and again when the job is over."""

    def __init__(self, job: Job, request_report: Callable[[], None]) -> None:
        self._job = job
        self._request_report = request_report
        self._started: set[tuple[int, bool, bool]] = set()
        """The attempts that it has run for, each with whether it was to undo, and whether the job was over."""
        self._running: list[tuple[Future[Outcome | None], str]] = []
        """Each with the code under which its findings are reported."""

    @property
    def is_running(self) -> bool:
        return bool(self._running)

    def start_if_ordered(self) -> None:
        state = self._job.machine.state
        order = state.order
        if order is None or state.doing not in (Doing.IDLE, Doing.FINISHED):
            return
        plan = state.record.plan
        since = plan.late_error[0] + 1 if plan is not None and plan.late_error and plan.attempt == order.attempt else 0
        is_to_undo = order.undo or bool(since and order.undo_unless_resumed)
        is_to_list = bool(since) and order.ending is not None
        if not (is_to_undo or is_to_list) or (order.attempt, is_to_undo, order.release) in self._started:
            return
        self._started.update({(order.attempt, is_to_undo, order.release), (order.attempt, False, False)})

        ledger = Ledger(self._job.storage.node_dir, order.attempt, rank=0)
        if is_to_undo:
            work = partial(undo_restart, ledger, are_all_gone=order.release, undecided_since=0 if order.undo else since)
        else:
            work = partial(list_changes, ledger, since)
        code = NOT_PUT_BACK if is_to_undo else CHANGED_SO_FAR
        try:
            self._running.append((self._job.storage.thread.start(work), code))
        except StorageStalledError as error:
            self._report_failure(error, code)

    def poll(self) -> None:
        while self._running and self._running[0][0].done():
            future, code = self._running.pop(0)
            if (error := future.exception()) is not None:
                self._report_failure(error, code)
            elif (outcome := future.result()) is not None:
                if outcome.put_back:
                    self._report(outcome.describe_put_back(), PUT_BACK)
                for finding in outcome.describe_rest():
                    self._report(finding, code)
            self._request_report()

    def _report_failure(self, error: BaseException, code: str) -> None:
        store = self._job.storage.folder.root / originals.STORE
        self._report(
            f"zrun could not put back the files that the restart may have changed ({error}); see {store}", code
        )

    def _report(self, finding: str, code: str) -> None:
        """Report it as a risk, which unlike a warning becomes part of the verdict."""
        self._job.log.warning("files of the restart", what=finding)
        record = self._job.machine.state.record
        risk = parse_risk({"code": code, "what": self._job.redactor.value(finding), "hint": _HINT})
        record.resume_risks = [*record.resume_risks, risk]
