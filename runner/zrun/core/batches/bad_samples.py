"""Names the samples of a script's own map-style dataset, in a way that stays the same in every attempt.

A sample that keeps raising goes into the job's *quarantine*, the list of data that later attempts avoid. That list
holds strings: batch ids, and sample names such as `sample 77 of Images/200/shuffled, spare 12`.

The sample that is read in its place is its *substitute*, normally another one from the same batch. If the batch has no
other, the substitute is the *spare*: a readable sample that the rank has reported along with the bad one.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, TypedDict

_TEXT: Final = re.compile(r"sample (\d+) of (\S+?)(?:, spare (\d+))?")


class FailedRead(TypedDict):
    """What a rank knows about a sample that has raised. It reports none for a read that is surely an evaluation's."""

    source: str
    index: int
    spare: int | None
    """A sample that this process has read without an error, if there is one."""
    is_training: bool
    """False if the rank cannot tell."""
    is_substitute: bool
    """The sample was itself read in the place of a quarantined one."""


@dataclass(frozen=True, slots=True)
class BadSample:
    """A sample in the quarantine."""

    source: str
    """The dataset's class, its length and what else tells it from the script's other datasets, joined by `/`."""
    index: int
    """The index in the dataset inside any `Subset`, so that every split names the sample alike."""
    spare: int | None = None
    """Unlike `index`, this is an index of the loader's own dataset, which may be a `Subset`."""

    def __str__(self) -> str:
        name = f"sample {self.index} of {self.source}"
        return name if self.spare is None else f"{name}, spare {self.spare}"

    @property
    def label(self) -> str:
        """The name in messages."""
        return f"sample {self.index} of {self.source.partition('/')[0]}"

    @classmethod
    def parse(cls, entry: str) -> "BadSample | None":
        """The inverse of `str`. Returns None for a batch id."""
        match = _TEXT.fullmatch(entry)
        if match is None:
            return None
        index, source, spare = match.groups()
        return cls(source, int(index), None if spare is None else int(spare))


def samples_among(quarantined: Iterable[str]) -> list[BadSample]:
    return [sample for sample in map(BadSample.parse, quarantined) if sample is not None]


def batches_among(quarantined: Iterable[str]) -> list[str]:
    return [entry for entry in quarantined if BadSample.parse(entry) is None]


def label_of(entry: str) -> str:
    """Return how messages name an entry of the quarantine."""
    sample = BadSample.parse(entry)
    return entry if sample is None else sample.label
