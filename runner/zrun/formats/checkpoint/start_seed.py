"""A run's *start seed*, with which zrun has seeded its script before the first line, and the two records of it.

A random split depends on that seed, so a run that continues a checkpoint needs the same. Each save has it among its
values. A run's directory has it too, unless it follows from the job's id or from the field `seed`.
"""

import hashlib
from collections.abc import Mapping
from typing import Any, Final

from zrun.core import env
from zrun.core.host import atomic_files
from zrun.core.lenient_json import parse_object
from zrun.core.release import stamp
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads

KEY: Final = "rng/start"
"""Where a save has the seed. Releases up to 0.10.0 have not written it."""


def derive(name: str) -> int:
    """Return a hash of 31 bits. Scripts pass `torch.initial_seed()` to NumPy, which rejects 2**32 and more."""
    name = "" if env.get(env.DRILL) else name  # `zrun drill` compares two jobs, so they share a seed
    return int.from_bytes(hashlib.blake2b(name.encode(), digest_size=4).digest(), "little") >> 1


def current() -> int | None:
    """Return the start seed of this process, or of the script that has spawned it. None if the ranks share none."""
    text = env.get(env.START_SEED)
    return int(text) if text else None


def add_to(values: dict[str, Any]) -> None:
    """Add the current start seed to the values of a save."""
    if (seed := current()) is not None:
        values[KEY] = stamp({"seed": seed})


def find_in(values: Mapping[str, Any]) -> int | None:
    return int(values[KEY]["seed"]) if KEY in values else None


def read(run: RunFolder) -> int | None:
    """Raises UnreadableError."""
    file = run.start_seed_file
    text = reads.read_or_fail_attempt("the run's seed", lambda: file.read_bytes() if reads.exists(file) else b"")
    return parse_object(text).get("seed")


def write(run: RunFolder, seed: int) -> None:
    """Raises OSError."""
    atomic_files.write_json(run.start_seed_file, stamp({"seed": seed}))
