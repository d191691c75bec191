"""Returns one loader over a stream to its saved batch after a restart, from what its LoaderCursor has saved.

cursor.py calls `seek` for each loader, and has the ranks agree on the result. If they reject it, it calls `rewind`, and
the epoch is read again from its first batch.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from zrun.core.diagnosis.script_errors import is_for_script
from zrun.core.guard import summarize
from zrun.core.hooks.patches import Patches
from zrun.state.data import worker_generators
from zrun.state.loaders import dispatch
from zrun.state.loaders.loader_cursor import LoaderCursor
from zrun.state.loaders.outcome import Quality, SeekOutcome
from zrun.state.loaders.progress import RereadProgress, rereading
from zrun.state.marks.stream_epochs import is_hub_stream
from zrun.state.marks.track import Mark
from zrun.watch.objects.digests import host_digest
from zrun.watch.pytorch.received_batches import ReceivedBatches
from zrun.watch.rank.context import current_rank

Reading = Callable[[int], AbstractContextManager[object]]
"""Surrounds the read of the batch at a position."""


def seek(cursor: LoaderCursor, saved: Mapping[str, Any], unread: int, reading: Reading) -> SeekOutcome:
    """Try to open an iterator that has skipped the framework's first `unread` batches.

    The cursor keeps that iterator for the framework. If it is not to be used, call `cursor.undo_seek()`.
    `saved` comes from the cursor's `state_dict`.
    """
    # Tell the stream its epoch before a mark is loaded. An `obstacle` is the reason why a stream can have no marks.
    if not cursor.source.obstacle:
        dispatch.set_epoch(cursor.loader)
    if not cursor.rank_reads:
        return SeekOutcome(Quality.IDLE)  # rank 0 reads for this rank

    # The factor is normally 1. It is larger if this rank also reads the other ranks' batches.
    target = unread * cursor.reads_per_batch
    if cursor.source.obstacle or not saved.get("mark"):
        return SeekOutcome(Quality.FAILED, cursor.source.obstacle or saved.get("obstacle", ""))
    if saved["layout"] != cursor.layout() or saved["mark"]["position"] >= target:
        return SeekOutcome(Quality.FAILED, "the number of ranks or the loader's settings have changed")
    if target <= cursor.source.doubted_workers():
        # The check would read only workers that had not yielded, which says nothing of the others' states.
        return SeekOutcome(Quality.FAILED)

    mark = Mark(**saved["mark"])
    outcome = _open_and_check(cursor, mark, target, saved, reading)
    # The cursor has not seen the skipped batches, so it takes its records of them from the earlier attempt.
    cursor.inherit_saved_track(saved)
    return outcome._replace(read_s=saved["read_s"])  # how long reading from the epoch's start would take


def rewind(cursor: LoaderCursor, saved: Mapping[str, Any], reading: Reading, reset: Callable[[], None]) -> None:
    """Load the *origin*, the mark with which the stream began the epoch, if that leads to the epoch's first batch.

    After a trial read, `reset` returns the random generators and the datasets' attributes to the epoch's start.
    """
    if not cursor.rank_reads or not saved.get("origin"):
        return  # rank 0 reads for this rank, or there is no mark to load
    if saved["layout"] != cursor.layout() or cursor.source.obstacle:
        return  # the mark is for other ranks or loader settings, or this stream can take none
    origin = Mark(**saved["origin"])

    # Before its first sample, a stream's state may still describe the previous epoch. So the origin may be wrong.
    is_hub_dataset = is_hub_stream(getattr(cursor.base_loader, "dataset", None))
    workers = cursor.source.doubted_workers()
    if is_hub_dataset and (workers or origin.digest is None):
        return  # such a stream begins each pass at its start anyway
    if len(saved["first_digests"]) < workers:
        return  # a worker's state could not be checked
    if origin.digest is None:
        # It cannot be tested. Trust it only if it comes from the loader's own state_dict(), and none of the loader's
        # integer attributes, such as a count of its epochs, had changed.
        is_usable = cursor.source.has_own_state and not saved["counters"]
    else:
        # Read one batch from the origin, or one of each doubted worker, and compare the digests.
        expected = {**saved, "position": workers, "digests": saved["first_digests"][:workers]}
        is_usable = _open_and_check(cursor, origin, max(workers, 1), expected, reading).quality == Quality.EXACT
        cursor.undo_seek()
        reset()
    if is_usable:
        cursor.open_at(origin)
        if origin.digest is None and cursor.source.has_left_epoch(origin):
            cursor.undo_seek()
            reset()


def _open_and_check(
    cursor: LoaderCursor, mark: Mark, target: int, saved: Mapping[str, Any], reading: Reading
) -> SeekOutcome:
    """Load the mark, read up to `target`, and judge those batches.

    An error of the stream only fails the seek. If the seek was not its cause, the read from the start raises it again.
    """
    counting = Patches(cursor.patches.feature, cursor.patches.module)
    counting.around("_BaseDataLoaderIter.__next__", partial(_count_from, cursor, mark))
    try:
        # Tell zrun's other hooks that these batches are not trained on, and bypass the script's wrappers.
        with rereading(), current_rank().part(ReceivedBatches).ignoring_batches():
            digests = _read_digests(cursor.open_at(mark), mark, target, reading, has_workers=bool(cursor.worker_count))
    except StopIteration:
        return SeekOutcome(Quality.FAILED, f"after load_state_dict(), {cursor.name} ends too early")
    except Exception as error:
        if is_for_script(error):  # such as an error from the script's signal handler
            raise
        return SeekOutcome(Quality.FAILED, f"the seek in {cursor.name} raised {summarize(error)}")
    finally:
        counting.remove()
    if cursor.source.has_left_epoch(mark):
        return SeekOutcome(Quality.FAILED, f"after load_state_dict(), {cursor.name} is in another epoch")
    return _judge(cursor.name, mark, digests, saved, has_own_state=cursor.source.has_own_state)


def _count_from(cursor: LoaderCursor, mark: Mark, original: Callable[..., Any], batches: Any) -> Any:
    """Make torch's iterator count on from the mark, because a batch's id and seed follow from its count."""
    is_first = cursor.track is not None and cursor.track.position == mark.position
    is_of_loader = batches._dataset is getattr(cursor.base_loader, "dataset", None)  # noqa: SLF001
    # A new iterator counts from 0. StatefulDataLoader's restores its count, but doubles it if it has to read up to
    # the position. Both cases are corrected before the first read.
    if is_first and is_of_loader and batches._num_yielded in (0, 2 * mark.position):  # noqa: SLF001
        batches._num_yielded = mark.position  # noqa: SLF001
    return original(batches)


def _read_digests(
    batches: Iterator[Any], mark: Mark, target: int, reading: Reading, *, has_workers: bool
) -> list[int | None]:
    """Read from the mark up to `target`, and return the digests of the batches that can be expected to repeat."""
    progress = RereadProgress(target - mark.position)
    digests = []
    has_drawn_globally = False
    for position in range(mark.position, target):
        with reading(position):
            states_before = _global_states()
            digest = host_digest(next(batches))

            # If a read draws from the global generators, its batch depends on what the training steps drew before
            # it. A seek runs no steps, so the comparison ends there. The first batch is exempt, because the mark
            # has restored its generators.
            if position > mark.position and not has_workers:
                has_drawn_globally |= states_before != _global_states()
        if not has_drawn_globally:
            digests.append(digest)
        progress.advance(position + 1 - mark.position)
    return digests


def _global_states() -> list[worker_generators.State]:
    return [worker_generators.read(generator) for generator in worker_generators.find_global().values()]


def _judge(
    name: str, mark: Mark, digests: list[int | None], saved: Mapping[str, Any], *, has_own_state: bool
) -> SeekOutcome:
    """Compare the `digests` that the stream `name` has given after the mark with the saved ones.

    If they prove nothing, only a loader that `has_own_state`, a state_dict() of its own, is trusted.
    """
    # The saved digests are those of the last batches: at position 100, three digests are of batches 97, 98 and 99.
    first_saved_position = saved["position"] - len(saved["digests"])
    expected = dict(enumerate(saved["digests"], first_saved_position))
    expected[mark.position] = mark.digest
    matches = [
        digest == expected[position]
        for position, digest in enumerate(digests, mark.position)
        if expected.get(position) is not None
    ]

    # "first_digests" are those of the batches with which the epoch began.
    if digests[0] != mark.digest and digests[0] in saved["first_digests"]:
        return SeekOutcome(Quality.FAILED, f"after load_state_dict(), {name} is at its start again")
    if not all(matches):
        return SeekOutcome(Quality.DOUBTFUL, f"after load_state_dict(), {name} yields other batches than before")

    # A constant, such as a tag, may be all that zrun can read of the batches. It would match at any position.
    are_alike = mark.position > 0 and len({*saved["first_digests"], *expected.values()}) == 1
    if matches and not are_alike:
        return SeekOutcome(Quality.EXACT)
    if has_own_state:
        return SeekOutcome(Quality.TRUSTED)
    return SeekOutcome(Quality.DOUBTFUL, f"zrun cannot compare the batches of {name}, to check a seek")
