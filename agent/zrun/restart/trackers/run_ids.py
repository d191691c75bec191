"""Remembers a rank's runs in experiment trackers such as W&B, so that later attempts can continue them."""

import json
import re
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.host.atomic_files import write_json
from zrun.core.host.private_files import make_folder
from zrun.core.release import stamp, without_stamp
from zrun.core.storage import reads
from zrun.watch.rank.context import RankContext

_TIMESTAMP: Final = re.compile(
    r"""(?<![\d.])(?:
        (?: 20\d\d[-_./]?[01]\d[-_./]?[0-3]\d | [A-Z][a-z]{2}[0-3]\d )                  # a date
        [-_T\ ]{0,2} [0-2]\d[-_:]?[0-5]\d (?:[-_:]?[0-5]\d(?:\.\d+)?)?                  # and a time
        | 1[6-9]\d{8}(?:\.\d+)?                                                         # Unix time
    )(?!\d)""",
    re.VERBOSE,
)


def run_key(*labels: object) -> str:
    """Identify a run by labels such as its project and name, ignoring the start time that names often include."""
    return json.dumps([_TIMESTAMP.sub("<time>", str(label or "")) for label in labels])


def trackers_dir() -> Path:
    return Path(env.get(env.RUN_DIR), "trackers")


class RunIds:
    """Keeps the ids of one tracker's runs on one rank in a JSON file, by their `run_key`. Methods raise OSError."""

    def __init__(self, tracker: str, rank: RankContext) -> None:
        self._tracker = tracker
        self._rank = rank
        self._path = self._locate()
        self._written: dict[str, list[str]] = {}
        self._started: set[str] = set()
        """The keys that this process has used. If it uses one again, it means a second run."""
        rank.join_listeners.append(self._follow_join)

    def _locate(self) -> Path:
        return trackers_dir() / f"{self._tracker}-rank-{self._rank.rank}.json"

    def _follow_join(self) -> None:
        self._path = self._locate()
        if self._written:
            self._write(self._written)

    def previous(self, key: str) -> str | None:
        """Return the run of an earlier attempt that this process should continue.

        Several runs with one key, such as unnamed folds, are never continued: the script may skip the finished ones,
        and a wrong guess would mix two trainings.
        """
        runs = self._read().get(key, [])
        return runs[0] if len(runs) == 1 and key not in self._started else None

    def record(self, key: str, run: str, replaces: str | None) -> None:
        """Record that this process has started `run`. `replaces` is what `previous` returned."""
        self._started.add(key)
        runs_by_key = self._read()
        if run not in runs_by_key.get(key, []):
            runs_by_key[key] = [*(other for other in runs_by_key.get(key, []) if other != replaces), run]
            self._write(runs_by_key)

    def _write(self, runs_by_key: dict[str, list[str]]) -> None:
        self._written = runs_by_key
        make_folder(self._path.parent)
        write_json(self._path, stamp(runs_by_key))

    def _read(self) -> dict[str, list[str]]:
        return without_stamp(dict(json.loads(self._path.read_bytes()))) if reads.exists(self._path) else {}
