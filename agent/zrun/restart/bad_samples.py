"""Reports a training sample that raises, and reads another in the place of one that the job has quarantined.

Say that sample 7 cannot be decoded. The rank attaches its index to the error, and the coordinator may put it on the
*quarantine*, a list that each later attempt gets in its settings. There, the batch [3, 7, 9] becomes [3, 3, 9].

The index is exchanged in the rank, as it leaves the sampler. So batches keep their number and size, workers of any kind
need no change, and the record of batches names what was really read.
"""

# ruff: noqa: SLF001 - the iterators of torch's loader have no public attributes

from collections.abc import Callable
from typing import Any

from zrun.core.batches.bad_samples import BadSample, FailedRead, samples_among
from zrun.core.guard import Guard
from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches
from zrun.restart.substitutes import choose_substitute
from zrun.watch.errors import samples, worker_deaths
from zrun.watch.pytorch.dataset_names import innermost_index
from zrun.watch.pytorch.dead_workers import DeadWorkers, DescribeRead
from zrun.watch.pytorch.loader_roles import LoaderRole, LoaderRoles
from zrun.watch.pytorch.read_rounds import PassEvidence
from zrun.watch.rank.context import RankContext
from zrun.watch.steps import reads
from zrun.watch.steps.missing_optimizer import has_optimizer
from zrun.watch.steps.read_listener import PassRecord, ReadListener
from zrun.watch.steps.training import StepSource, training_of


class BadSamples:
    """Follows each pass over a map-style dataset. A Session skips whole batches instead, so it is left alone.

    `Reads` calls `request` when the sampler has given a batch's indices, and `read` around the read of that batch,
    which runs at the `yield`. Both get the DataLoader's iterator and the record of its pass. Samples of an evaluation
    are never replaced, so `LoaderRoles` infers what each loader is for, from the `PassEvidence` that it collects.
    """

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._training = training_of(rank)
        self.guard = Guard("replacing bad samples", rank.warn)
        self._roles = LoaderRoles(rank)
        self._quarantined: dict[str, dict[int, BadSample]] = {}
        """The bad samples, by their dataset's name (`source`), and then by index below wrappers such as `Subset`."""
        for sample in samples_among(rank.settings.bad_samples):
            self._quarantined.setdefault(sample.source, {})[sample.index] = sample
        self._spares: dict[str, int] = {}
        """By dataset, a readable sample. Reported with a bad one, it is the substitute in a batch with no good one."""

    def _is_active(self) -> bool:
        if self._training.source is StepSource.SESSION:
            self.guard.disabled = True  # a Session stays in charge for good, so later reads need not ask
        return not (self._rank.is_forked_child or self.guard.disabled)

    def create_loader(self, loader: Any, /, *_: Any, **__: Any) -> Observation:
        """Observe `DataLoader.__init__`, which runs at the `yield`, and register the new loader."""
        _result, error = yield
        # The loaders are kept in a set, which needs them to be hashable.
        if error is None and self._is_active() and type(loader).__hash__ is not None:
            self._roles.add_loader(loader)

    # Replacing

    def request(self, iterator: Any, record: PassRecord, indices: Any) -> Any:
        """Return the indices to load in the place of the sampler's."""
        if record.is_stream or not self._is_active():  # a stream has no indices to exchange
            return indices
        if (evidence := record.listener_data.get(PassEvidence)) is None:
            evidence = self._roles.begin_pass(iterator)
            record.listener_data[PassEvidence] = evidence
        if bad := self._quarantined.get(evidence.dataset_name):
            indices = self._replace(iterator, record, indices, bad)
            record.note_request(iterator, indices)
        return indices

    def _replace(self, iterator: Any, record: PassRecord, indices: Any, bad: dict[int, BadSample]) -> Any:
        """Return the indices of a batch, with a substitute for each one that is among the `bad` samples."""
        evidence = record.listener_data[PassEvidence]
        dataset = iterator._dataset
        batch = samples.as_numbers(indices)  # a list of ints, even if the sampler gives single indices
        # For each position in the batch: its entry in the quarantine, or None if the sample is good.
        quarantined = [bad.get(innermost_index(dataset, index)) for index in batch]
        if not any(quarantined) or self._roles.role_of(record, evidence) is LoaderRole.EVALUATION:
            return indices

        good_positions = [position for position, sample in enumerate(quarantined) if sample is None]
        new_batch = list(batch)
        for position, sample in enumerate(quarantined):
            if sample is None:
                continue
            new_batch[position] = choose_substitute(dataset, batch, position, good_positions, sample, bad)
            evidence.substitute_indices.add(new_batch[position])
            # Tell the verification of resumes that a step with this sample rightly differs from the earlier attempt's.
            samples.replaced.add(str(batch[position]))
        return new_batch if samples.is_batch(indices) else new_batch[0]

    # Reporting

    def read(self, iterator: Any, record: PassRecord) -> Observation:
        """Collect the evidence of what the loader is for, and report a sample that raises."""
        if not self._is_active():
            return

        # `rounds` sees whether the script trains between reads, and so learns which loaders it trains on.
        self._roles.rounds.before_read(record)
        _, error = yield
        evidence = record.listener_data.get(PassEvidence)

        if evidence is None:  # `request` has left the pass alone, as with a stream
            self._roles.rounds.after_read(iterator, record, None, has_batch=error is None)
        elif error is None:
            self._roles.rounds.after_read(iterator, record, evidence, has_batch=True)
            # Remember a training sample that could be read, as the spare. Each pass renews it at its first read.
            if evidence.read_count <= 1 or evidence.dataset_name not in self._spares:
                batch = samples.as_numbers(record.indices)
                if batch and self._roles.role_of(record, evidence) is not LoaderRole.EVALUATION:
                    self._spares[evidence.dataset_name] = batch[0]
        elif isinstance(error, StopIteration):  # the pass is over
            self._roles.rounds.after_read(iterator, record, evidence, has_batch=False)
        elif isinstance(error, Exception) and _may_be_from_sample(error):
            self._report(iterator, record, evidence, error)

    def _report(self, iterator: Any, record: PassRecord, evidence: PassEvidence, error: Exception) -> None:
        """Attach a description of the bad sample to the error, if its index is known."""
        role = self._roles.role_of(record, evidence)
        if role is LoaderRole.EVALUATION:
            return
        batch = samples.as_numbers(record.indices)
        describe = self._prepare_description(iterator, record, role)

        def attach(raised: BaseException, *, is_fatal: bool = True) -> None:
            if (index := samples.index_of(raised)) is not None:
                samples.attach_read(raised, describe(index, batch, is_fatal=is_fatal))

        # The script may still catch the error. If it does not, `defer_until_fatal` has `attach` called again, now as
        # fatal. The sample's index may have been found only by then.
        attach(error, is_fatal=False)
        samples.defer_until_fatal(error, attach)

    def prepare_for_dead_worker(self, iterator: Any, record: PassRecord) -> DescribeRead | None:
        """Return a function that describes the sample on which a loader's worker has died, or None in an evaluation.

        A worker may die while the rank does something else, such as an evaluation, which would mislead `role_of`. So a
        pass that has been trained on counts as training.
        """
        evidence = record.listener_data.get(PassEvidence)
        if evidence is None or not self._is_active():
            return None
        role = LoaderRole.TRAINING if evidence.is_trained_on else self._roles.role_of(record, evidence)
        if role is LoaderRole.EVALUATION and record.is_evaluation:
            return None
        if role is LoaderRole.EVALUATION:  # only inferred, perhaps from what the rank is doing now
            role = LoaderRole.UNKNOWN
        return self._prepare_description(iterator, record, role)

    def _prepare_description(self, iterator: Any, record: PassRecord, role: LoaderRole) -> Callable[..., FailedRead]:
        """Return a function that describes a bad sample of this pass. It does not keep the iterator alive."""
        evidence = record.listener_data[PassEvidence]
        dataset = iterator._dataset
        may_start_training = self._roles.may_start_training(iterator, record, evidence)

        def describe(index: int, batch: list[int], *, is_fatal: bool = True) -> FailedRead:
            # Before the first step, no loader is known to be for training. If the error ends the script anyway, assume
            # so of the only loader that its optimizer can be meant for.
            is_training = role is LoaderRole.TRAINING or (is_fatal and may_start_training and has_optimizer())
            return FailedRead(
                source=evidence.dataset_name,
                index=innermost_index(dataset, index),
                # Samples are read in order, so the batch's first one is readable if a later one has raised.
                spare=batch[0] if index in batch and index != batch[0] else self._spares.get(evidence.dataset_name),
                is_training=is_training,
                is_substitute=index in evidence.substitute_indices,
            )

        return describe


def _may_be_from_sample(error: Exception) -> bool:
    """Return False for an error that may only be the result of a worker's death, which `DeadWorkers` reports."""
    return samples.is_from_dataset(error) or not worker_deaths.may_be_death(error)


def install(patches: Patches, rank: RankContext) -> None:
    bad_samples = BadSamples(rank)
    rank.part(DeadWorkers).prepare_description = bad_samples.prepare_for_dead_worker
    patches.observe("DataLoader.__init__", bad_samples.create_loader, bad_samples.guard)
    reads.listen(patches, rank, ReadListener(bad_samples.guard, request=bad_samples.request, observe=bad_samples.read))
