"""Checks whether a stream that has loaded its saved state continues with the same batches as before.

That state is a *mark*, from some batches before the saved position. A *seek* loads it and reads those batches. The save
has their "digests", and the "first_digests" of the batches with which the epoch began.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from typing import Any

from zrun.state.data import worker_generators
from zrun.state.loaders.outcome import Quality, SeekOutcome
from zrun.state.loaders.progress import RereadProgress
from zrun.state.marks.track import Mark
from zrun.watch.objects.digests import host_digest

Reading = Callable[[int], AbstractContextManager[object]]
"""Surrounds the read of the batch at a position."""


def read_digests(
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


def judge(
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
