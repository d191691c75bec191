"""Reports a training sample that raises, and reads another in the place of one that the job has quarantined.

The index is exchanged in the rank, as it leaves the sampler. So batches keep their number and size, workers of any kind
need no change, and the record of batches names what was really read.

The substitute is another sample of the same batch, which therefore belongs to the same split and the same bucket of
lengths or shapes. A batch without another sample gets the spare that the quarantine names.
"""

# ruff: noqa: SLF001 - the iterators of torch's loader have no public attributes

import copy
import weakref
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from torch.utils.data import IterableDataset, _utils

from zrun.core.batches.bad_samples import BadSample, FailedRead, samples_among
from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches
from zrun.integrations.pytorch.loader_roles import LoaderRoles, Pass, Role, innermost_index
from zrun.training.training import training_of
from zrun.worker.errors import samples
from zrun.worker.guard import Guard
from zrun.worker.rank.context import RankContext


@dataclass
class _Reading:
    """The requests of one pass."""

    current: Pass
    requests: deque[tuple[int | None, Any]]
    """The indices of the latest batches, each with torch's number for it if a worker reads it."""
    substitutes: set[int] = field(default_factory=set)

    def just_read(self, batches: Any) -> list[int]:
        """Return the indices of the batch that the iterator has just handed out or failed to read, if known."""
        if not getattr(batches, "_in_order", True):
            return []
        wanted = batches._rcvd_idx - 1 if hasattr(batches, "_rcvd_idx") else None
        return next(
            (samples.as_numbers(indices) for number, indices in reversed(self.requests) if number == wanted), []
        )


class BadSamples:
    """Follows each pass over a map-style dataset. A Session skips whole batches instead, so it is left alone."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._training = training_of(rank)
        self.guard = Guard("replacing bad samples", rank.warn)
        self._roles = LoaderRoles(rank)
        self._readings: weakref.WeakKeyDictionary[Any, _Reading] = weakref.WeakKeyDictionary()
        self._spares: dict[str, int] = {}
        """By source, a sample that this process has read."""
        self._quarantined: dict[str, dict[int, BadSample]] = {}
        for sample in samples_among(rank.settings.bad_samples):
            self._quarantined.setdefault(sample.source, {})[sample.index] = sample

    def _is_active(self) -> bool:
        return not (self.guard.disabled or self._rank.child or self._training.uses_session)

    def create_loader(self, loader: Any, /, *_: Any, **__: Any) -> Observation:
        _result, error = yield
        if error is None and self._is_active() and type(loader).__hash__ is not None:
            self._roles.add_loader(loader)

    # Replacing

    def next_index(self, original: Callable[[Any], Any], batches: Any) -> Any:
        indices = original(batches)
        if self._is_active() and not isinstance(batches._dataset, IterableDataset):
            with self.guard:
                indices = self._request(batches, indices)
        return indices

    def _request(self, batches: Any, indices: Any) -> Any:
        number = getattr(batches, "_send_idx", None)
        reading = self._readings.get(batches)
        begins_again = number == 0 and not batches._num_yielded  # persistent workers keep their iterator
        if reading is None or begins_again:
            in_progress = batches._num_workers * (getattr(batches, "_prefetch_factor", None) or 0)
            reading = _Reading(self._roles.begin_pass(batches), deque(maxlen=in_progress + 1))
            self._readings[batches] = reading
        if bad := self._quarantined.get(reading.current.source):
            indices = self._replace(batches, reading, indices, bad)
        reading.requests.append((number, indices))
        return indices

    def _replace(self, batches: Any, reading: _Reading, indices: Any, bad: dict[int, BadSample]) -> Any:
        dataset = batches._dataset
        numbers = samples.as_numbers(indices)
        found = [bad.get(innermost_index(dataset, number)) for number in numbers]
        if not any(found) or self._roles.role_of(reading.current) is Role.EVALUATION:
            return indices
        good = [position for position, sample in enumerate(found) if sample is None]
        replaced = list(numbers)
        for position, sample in enumerate(found):
            if sample is None:
                continue
            if good:  # the sample before it was read without an error when it raised
                replaced[position] = numbers[max((one for one in good if one < position), default=good[-1])]
            else:
                replaced[position] = _choose_spare(dataset, numbers[position], sample, bad)
            reading.substitutes.add(replaced[position])
            samples.replaced.add(str(numbers[position]))
        return replaced if samples.is_batch(indices) else replaced[0]

    # Reporting

    def read(self, batches: Any) -> Observation:
        if not self._is_active():
            return
        self._roles.before_read()
        _, error = yield
        if error is None or isinstance(error, Exception):
            self._end_read(batches, error)

    def _end_read(self, batches: Any, error: Exception | None) -> None:
        if (reading := self._readings.get(batches)) is None:
            self._roles.after_read(batches, None, has_batch=error is None)
            return
        current = reading.current
        if error is not None and not isinstance(error, StopIteration):
            self._report(batches, reading, error)
            return
        self._roles.after_read(batches, current, has_batch=error is None)
        if error is None and not (current.reads > 1 and current.source in self._spares):
            self._remember_spare(current, reading.just_read(batches))

    def _remember_spare(self, current: Pass, read: list[int]) -> None:
        if read and self._roles.role_of(current) is not Role.EVALUATION:
            self._spares[current.source] = read[0]

    def _report(self, batches: Any, reading: _Reading, error: Exception) -> None:
        current = reading.current
        role = self._roles.role_of(current)
        if role is Role.EVALUATION:
            return
        batch = reading.just_read(batches)
        if samples.is_from_unhooked_worker(error):
            dataset = copy.copy(batches._dataset)  # what it opens must not reach later workers
            fetcher = _utils.fetch._MapDatasetFetcher(dataset, batches._auto_collation, batches._collate_fn, False)
            samples.search(fetcher, batch, error)
        if (index := samples.index_of(error)) is None:
            return
        if index in batch:
            self._remember_spare(current, batch[: batch.index(index)])
        failed = FailedRead(
            source=current.source,
            index=innermost_index(batches._dataset, index),
            spare=self._spares.get(current.source),
            is_training=role is Role.TRAINING or self._roles.is_start_of_training(current, batches),
            is_substitute=index in reading.substitutes,
        )
        samples.attach_read(error, failed)


def _choose_spare(dataset: Any, index: int, sample: BadSample, bad: dict[int, BadSample]) -> int:
    """Without a usable spare, take a sample far away, because damaged files are often neighbours."""
    if sample.spare is not None and not hasattr(dataset, "__len__"):
        return sample.spare
    length = len(dataset)
    first = index + length // 2 if sample.spare is None else sample.spare
    candidates = ((first + offset) % length for offset in range(length))
    return next((one for one in candidates if innermost_index(dataset, one) not in bad), index)


def install(patches: Patches, rank: RankContext) -> None:
    bad_samples = BadSamples(rank)
    patches.observe("DataLoader.__init__", bad_samples.create_loader, bad_samples.guard)
    patches.around("_BaseDataLoaderIter._next_index", bad_samples.next_index)
    patches.observe("_BaseDataLoaderIter.__next__", bad_samples.read, bad_samples.guard)
