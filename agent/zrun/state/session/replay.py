"""Replays one global batch in a single process, for `zrun batches --replay`, which sets ZRUN_REPLAY.

The script runs up to its loop, processes the whole batch and exits. Nothing is restored or saved.
"""

import json
import pdb  # noqa: T100 - handing a batch over to a debugger is what this file is for
import sys
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

from zrun.core import env
from zrun.core.batches.batch_id import BatchId, any_batch_at
from zrun.core.diagnosis import user_code
from zrun.core.diagnosis.user_code import UserCode
from zrun.formats.batches.index import skipped_before
from zrun.state.data.loader import Loader
from zrun.state.session.loop import END_OF_DATA, Loop


class ReplayLoop(Loop):
    """Replaces a Session's loop. It overrides the resume to seek to the batch, and exits after the first step.

    ZRUN_REPLAY has the request, as JSON with these keys:

        batch   the batch's id, which contains its *ordinal*: its number in the whole run, from 1
        ended   the lengths of a stream's completed epochs, which are needed to locate an ordinal
        debug   whether to enter pdb in the body of the script's loop
        seed    the seed that the run has taken from its script
    """

    def _preview(self) -> None:
        """Read the request. Loop calls this early on to look at the saved state, which a replay does not use."""
        self._request = json.loads(env.get(env.REPLAY))

    def _choose_seed(self) -> None:
        self._seed.of_script = self._request.get("seed", 0)

    def _resume(self, *_: Any) -> None:
        """Seek to the batch. Exits the script if the id is wrong."""
        loader = self.feeder.source
        batch = BatchId.parse(self._request["batch"])
        if not isinstance(loader, Loader):
            raise SystemExit("zrun: there is no batch to replay: this Session has no Loader")

        # The job skips its quarantined batches, but this one must be read even if it is among them. It may be listed by
        # its id, or by its ordinal alone.
        skipped_batches = {*self.context.settings.quarantined} - {str(batch), any_batch_at(batch.ordinal)}
        loader.seek(batch.ordinal - 1, skipped_batches, self._request["ended"])
        if (actual := loader.batch_id(batch.ordinal)) != batch:
            raise SystemExit(  # the mistake is on the command line, so the script's traceback would not help
                f"zrun: batch {batch.ordinal} now has the id {actual}, not {batch}\n"
                "  check the id, or restore the data, order, seed and global batch size of the original run"
            )
        # Skipped batches take no step. If batch 3 was skipped, 8 steps are complete before batch 10.
        self.step = batch.ordinal - 1 - skipped_before(batch.ordinal, skipped_batches)
        self.updates.start(self.train_state, None, self._ranks)

    def begin_step(self) -> Any:
        """Announce the batch, and with `debug` break at the script's next line."""
        batch = super().begin_step()
        # `share` describes this process's part of the global batch, which here is all of it.
        if batch is not END_OF_DATA and self.share is not None:
            text = f"zrun: step {self.step}, batch {self.batch_id}, {self.share.samples} samples, in one process"
            print(text, file=sys.stderr, flush=True)
            if self._request["debug"]:
                # Frame 1 is zrun's iterator over the batches, and frame 2 is the code that iterates.
                pdb.Pdb().set_trace(_user_frame(sys._getframe(2)))  # noqa: SLF001
        return batch

    def complete_step(self, check: Callable[[], object] | None = None) -> None:  # noqa: ARG002
        raise SystemExit(0)


def _user_frame(frame: FrameType | None) -> FrameType | None:
    """Return the innermost user frame, skipping wrappers such as a progress bar."""
    script = getattr(sys.modules.get("__main__"), "__file__", None)
    users = UserCode((user_code.folder(Path(script).parent),) if script else ())
    candidate = frame
    while candidate is not None and not users.is_user_file(candidate.f_code.co_filename):
        candidate = candidate.f_back
    return candidate or frame
