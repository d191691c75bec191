"""Where a rank's time has gone since its first step, as the heartbeat block and the agent's report hold it.

To explain why a job is slow, each rank keeps an *account*: running totals of the seconds that it has spent on each
`Part`. time_keeper.py writes it. The difference of two readings describes the time between them.
"""

import math
import struct
from collections.abc import Iterable, Mapping, Sequence
from enum import IntEnum
from operator import sub
from typing import Final, NamedTuple


class Part(IntEnum):
    """What a rank spends time on. Whatever no part claims is the rest, which is mostly computing."""

    DATA = 0
    """Waiting for a batch, except at the start and the end of an epoch."""
    WORKERS = 1
    """Waiting for a loader's workers to start, deliver their first batch and end. Shown as part of the data."""
    RANKS = 2
    """Waiting for other ranks."""
    EVAL = 3
    SAVE = 4
    ZRUN = 5
    UNKNOWN = 6
    """Reads of data during which the accelerator may have been busy, so that they may have cost no time."""


SEES_READS: Final = 1
"""The training thread has read from a DataLoader. Otherwise any wait for data hides in the rest."""
SEES_WAITS: Final = 2
"""The rank measures its waits for other ranks. Otherwise they hide in the rest too."""

SHOWN: Final = ("data", "ranks", "eval", "save", "zrun", "unknown", "rest")
"""The names of the parts in views, which add up to the whole."""
LABELS: Final = {
    "data": "waiting for data",
    "ranks": "waiting for other ranks",
    "eval": "evaluation",
    "save": "saves",
    "zrun": "zrun",
    "unknown": "unknown",
    "rest": "computing and the rest",
}

_ALIKE_SAVE_SHARE: Final = 0.02
"""A rank counts as one that saves if its share of time in saves is within this of the highest share."""

RECORD: Final = struct.Struct(f"<IIdd{len(Part)}d")
"""rank, SEES flags, last completed step, all seconds, and the seconds of each Part."""


class Account(NamedTuple):
    """One rank's account, the difference of two readings, or the mean of several ranks."""

    measured_wait_flags: int
    """A combination of SEES_READS and SEES_WAITS, which say what the rank can measure."""
    steps: float
    total_s: float
    parts_s: tuple[float, ...]
    """The seconds of each part, indexed by Part."""

    def since(self, earlier: "Account") -> "Account":
        parts_s = tuple(map(sub, self.parts_s, earlier.parts_s))
        return Account(self.measured_wait_flags, self.steps - earlier.steps, self.total_s - earlier.total_s, parts_s)

    def seconds(self) -> dict[str, float]:
        """Return the seconds of each name in SHOWN."""
        data, workers, ranks, evaluation, save, zrun, unknown = self.parts_s
        rest = max(0.0, self.total_s - sum(self.parts_s))
        return dict(zip(SHOWN, (data + workers, ranks, evaluation, save, zrun, unknown, rest), strict=True))

    def unmeasured_waits(self) -> list[str]:
        """Return the names of the waits that are not measured, and so hide in the rest."""
        return [
            name for name, flag in (("data", SEES_READS), ("ranks", SEES_WAITS)) if not self.measured_wait_flags & flag
        ]

    def share(self, *parts: Part) -> float:
        return sum(self.parts_s[part] for part in parts) / self.total_s if self.total_s > 0 else 0.0


def sum_accounts(accounts: Sequence[Account], divisor: int = 1) -> Account:
    """Add accounts up. A wait counts as measured if any rank measures it: only some ranks of a pipeline read data."""
    wait_flags = 0
    for account in accounts:
        wait_flags |= account.measured_wait_flags
    steps = sum(account.steps for account in accounts)
    total_s = sum(account.total_s for account in accounts)
    columns = zip(*(account.parts_s for account in accounts), strict=True)
    return Account(wait_flags, steps / divisor, total_s / divisor, tuple(sum(column) / divisor for column in columns))


def mean_account(accounts: Iterable[Account]) -> Account:
    listed = list(accounts)
    return sum_accounts(listed, len(listed))


def typical_ranks(accounts: Mapping[int, Account]) -> list[int]:
    """Return the ranks that stand for the job: all but those that wait while others save.

    If only rank 0 saves, the others wait for it. On a GPU, such a rare wait is not measured, and looks like computing.
    """
    shares = {rank: account.share(Part.SAVE) for rank, account in accounts.items()}
    highest = max(shares.values(), default=0.0)
    return [rank for rank, share in shares.items() if share >= highest - _ALIKE_SAVE_SHARE]


def job_account(accounts: Mapping[int, Account]) -> Account:
    return mean_account(accounts[rank] for rank in typical_ranks(accounts))


def unpack_accounts(block: bytes) -> dict[int, Account]:
    """Return the accounts by rank, without malformed ones and those of ranks that have completed no step."""
    if len(block) % RECORD.size:
        return {}

    accounts = {}
    for rank, wait_flags, steps, total_s, *parts_s in RECORD.iter_unpack(block):
        if steps > 0 and math.isfinite(sum((steps, total_s, *parts_s))):
            accounts[rank] = Account(wait_flags, steps, total_s, tuple(parts_s))
    return accounts


def pack_accounts(accounts: dict[int, Account]) -> bytes:
    return b"".join(
        RECORD.pack(rank, account.measured_wait_flags, account.steps, account.total_s, *account.parts_s)
        for rank, account in accounts.items()
    )


class LoaderInfo(NamedTuple):
    """The DataLoader for which a rank waits longest. `where` is the script's file:line, or empty."""

    where: str
    workers: int
    persistent: bool


LOADER: Final = struct.Struct("<128sI?")
"""The fields of LoaderInfo."""
