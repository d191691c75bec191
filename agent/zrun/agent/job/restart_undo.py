"""Puts back the script's files once this node's ranks have gone, if the coordinator has ended a restart for damage."""

from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Final

from zrun.agent.job.context import Job
from zrun.core.diagnosis.risks import NOT_PUT_BACK, PUT_BACK
from zrun.core.host.storage_thread import StorageStalledError
from zrun.formats.script_saves import originals
from zrun.formats.script_saves.ledger import Ledger
from zrun.formats.script_saves.restart_undo import Outcome, undo_restart
from zrun.wire.report import Doing
from zrun.wire.risks import parse_risk

_HINT: Final = "Check those files before you use them."


class RestartUndo:
    """Runs `undo_restart` on the storage's thread: when the ranks have gone, and again when the job is over."""

    def __init__(self, job: Job, request_report: Callable[[], None]) -> None:
        self._job = job
        self._request_report = request_report
        self._started: set[tuple[int, bool]] = set()
        """The attempts that it has run for, each with whether the job was over."""
        self._running: list[Future[Outcome | None]] = []

    @property
    def is_running(self) -> bool:
        return bool(self._running)

    def start_if_ordered(self) -> None:
        state = self._job.machine.state
        order = state.order
        if order is None or not order.undo or state.doing not in (Doing.IDLE, Doing.FINISHED):
            return
        if (order.attempt, order.release) in self._started:
            return
        self._started.add((order.attempt, order.release))
        ledger = Ledger(self._job.storage.node_dir, order.attempt, rank=0)
        try:
            work = partial(undo_restart, ledger, are_all_gone=order.release)
            self._running.append(self._job.storage.thread.start(work))
        except StorageStalledError as error:
            self._report_failure(error)

    def poll(self) -> None:
        while self._running and self._running[0].done():
            future = self._running.pop(0)
            if (error := future.exception()) is not None:
                self._report_failure(error)
            elif (outcome := future.result()) is not None:
                if outcome.put_back:
                    self._report(outcome.describe_put_back(), PUT_BACK)
                for finding in outcome.describe_rest():
                    self._report(finding)
            self._request_report()

    def _report_failure(self, error: BaseException) -> None:
        store = self._job.storage.folder.root / originals.STORE
        self._report(f"zrun could not put back the files that the restart may have changed ({error}); see {store}")

    def _report(self, finding: str, code: str = NOT_PUT_BACK) -> None:
        """Report it as a risk, which unlike a warning becomes part of the verdict."""
        self._job.log.warning("restart undone", what=finding)
        record = self._job.machine.state.record
        risk = parse_risk({"code": code, "what": self._job.redactor.value(finding), "hint": _HINT})
        record.resume_risks = [*record.resume_risks, risk]
