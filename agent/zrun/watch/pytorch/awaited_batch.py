"""Tells the agent for which samples a stalled rank waits, so that the verdict can name those of a deadlocked worker."""

import json

from zrun.core.diagnosis.measurements import Measurements
from zrun.core.ipc.events import RankEventKind
from zrun.watch.objects.indices import KeyedIndices, describe_indices
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.step_data import describe_samples
from zrun.watch.steps import reads


def report_awaited_samples(rank: RankContext) -> None:
    """Called on the watcher thread. It reports an empty text too, which replaces that of an earlier stall."""
    awaited = [record for record in reads.passes_being_read() if record.indices_in_workers]
    # Several threads may each read a loader, and then the stalled one is not known.
    request = awaited[0].indices if len(awaited) == 1 else None
    if isinstance(request, KeyedIndices):
        request = request.indices
    listed = describe_indices(request) if request is not None else None
    text = describe_samples(json.loads(listed)) if listed else ""
    rank.note(RankEventKind.EVIDENCE, measurements=Measurements(awaited_samples=text))
