"""Writes a job's newest complete snapshot to disk as an ordinary checkpoint, without its ranks.

Usage: python -m zrun.state.snapshot.persist NODE_RANK [STATUS_FILE [--beside-ranks]]

A *draft* is the folder of the unfinished checkpoint. Its *layout* says which ranks have a file, and has an id by which
writers see that they write the same thing. A *receipt* in the draft says that one rank's file is complete.

Each node's agent starts one such writer. It runs in the ranks' environment, and runs none of the script's code. The
writers have no leader and no rendezvous, because any of them may be missing:

1. Each asks the agents what they hold (survey.py), and so arrives at the same snapshot and layout (rank_files.py).
2. Each writes its own ranks' files into a common draft, and then those of nodes that have no writer (division.py).
3. Whoever finds the draft finished commits it (zrun.formats.checkpoint.drafts). If none does, the next attempt will.

A writer puts its layout's id into STATUS_FILE. Its agent shows that to the other nodes for as long as the writer lives,
so they know which nodes have a writer. A writer that is alone writes all files.

With --beside-ranks, the ranks are still on their way to a final save. The writer then leaves room for that on the disk,
and writes nothing if they are saving already.

No other checkpoint is deleted, except milestones that make room, as do zrun's copies of the script's saves
(zrun.state.disk.milestones). The last line of the output is the result, as JSON.
"""

import json
import secrets
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.diagnosis.risks import SAVE_NOT_KEPT
from zrun.core.errors import CheckpointError, DamagedError, StoreError
from zrun.core.storage import reads
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath, parse_location
from zrun.formats.checkpoint import drafts, frozen_store
from zrun.formats.checkpoint.directory import CheckpointInfo, claimed_resume_steps, overtaken_by, scan
from zrun.formats.checkpoint.drafts import Draft
from zrun.formats.checkpoint.leftovers import list_unfinished
from zrun.formats.checkpoint.retention import RetentionPolicy
from zrun.restart.script_saves.keeping.copies import KeptCopies
from zrun.state.disk import commit, fencing
from zrun.state.disk.milestones import MARK, DefaultMilestones, RoomForSave
from zrun.state.disk.write_errors import explain_error, is_full, lacks_room
from zrun.state.snapshot.contents import SnapshotKey
from zrun.state.snapshot.division import Division
from zrun.state.snapshot.gather import gather_snapshot
from zrun.state.snapshot.rank_files import RankFiles
from zrun.state.snapshot.survey import SnapshotSurvey
from zrun.state.tensors.collector import collector_paused
from zrun.watch.rank.consensus import Consensus

_FIRST_PEER_TIMEOUT_S: Final = 3.0
"""A lost node takes the whole timeout, so it is short unless that node turns out to be needed."""
_PEER_TIMEOUT_S: Final = 20.0
_RETRY_PAUSES: Final = (1, 4, 15)
"""Before each further try after an error of the storage or the network, as multiples of the usual pause."""
_FILES_AT_ONCE: Final = 4
_PAUSE_PER_NODE_S: Final = 0.05
"""Waiting writers ask every agent, and list the draft. The more there are, the less often each does."""


def main() -> None:
    started_at = time.monotonic()
    directory = parse_location(env.get(env.CHECKPOINT_DIR))
    status = Path(sys.argv[2]) if sys.argv[2:] else None
    beside_ranks = "--beside-ranks" in sys.argv[3:]
    pruned: list[int] = []
    deleted_copies: list[dict[str, str]] = []
    try:
        result = persist_newest(
            directory,
            env.get(env.JOB),
            env.get(env.NAME),
            int(sys.argv[1]),
            status,
            beside_ranks=beside_ranks,
            on_deleted=pruned.extend,
            on_copies_deleted=lambda what, gone: deleted_copies.append(
                {"code": SAVE_NOT_KEPT, "what": what, "hint": str(gone)}
            ),
        )
    except OSError as error:
        result = {"error": str(explain_error(error, directory))}
    except CheckpointError as error:
        result = {"error": str(error)}
    seconds = time.monotonic() - started_at
    print(json.dumps(result | {"seconds": seconds, "pruned": pruned, "deleted_copies": deleted_copies}))


def persist_newest(
    directory: StoragePath,
    job: str,
    name: str,
    node_rank: int,
    status: Path | None = None,
    *,
    beside_ranks: bool = False,
    on_deleted: Callable[[list[int]], None] = lambda _: None,
    on_copies_deleted: Callable[[str, Path], None] = lambda *_: None,
) -> dict[str, Any]:
    """Take part in writing the newest snapshot that is complete and intact, unless a checkpoint is as new.

    Returns the new checkpoint's attempt, step, batch, path and bytes, whoever has committed it, or {} without one.
    `on_deleted` gets the steps of the milestones that were deleted to make room. `on_copies_deleted` is the `report` of
    KeptCopies.

    Raises:
        CheckpointError: If newer snapshots exist and none is usable, or the directory has a new owner.
        OSError: If the checkpoint cannot be written.

    """
    # This is set on a node whose run directory the first node cannot see, so files written there would be of no use.
    unshared_run_dir = env.get(env.UNSHARED_RUN_DIR)
    if unshared_run_dir and str(directory).startswith(unshared_run_dir):
        raise CheckpointError("only the first node has the checkpoint directory")

    find_newest = partial(_find_newest, directory, job)
    previous = reads.retry(find_newest)
    copies = KeptCopies(on_copies_deleted)
    NodeWriter(
        directory, job, name, node_rank, status, beside_ranks=beside_ranks, on_deleted=on_deleted, copies=copies
    ).run()
    newest = reads.retry(find_newest)
    # No writer has added a checkpoint, as when the disk was already as new as the snapshots.
    if newest is None or newest.manifest is None or (previous is not None and newest.step <= previous.step):
        return {}

    # Checkpoints that omit frozen tensors share one copy of them, the frozen store. Delete it if none needs it, unless
    # ranks may be filling it: those of this attempt, or of a later one, for which `_check_fence` raises.
    if not beside_ranks:
        with suppress(OSError, CheckpointError):
            _check_fence(directory, job)
            frozen_store.remove_unused(directory)
    manifest = newest.manifest
    return {
        "attempt": manifest.attempt,
        "step": manifest.step,
        "batch": manifest.batch or "",
        "path": str(newest.path),
        "bytes": manifest.bytes,
    }


class _PeerMissingError(CheckpointError):
    """No snapshot is complete without a node that has not answered."""


class NodeWriter:
    """One node's share of the write.

    The draft holds all progress. So after an error, the writer begins again with a new survey, and keeps the files that
    any node has finished. It stays until the commit, to take over from a writer that dies.
    """

    def __init__(
        self,
        directory: StoragePath,
        job: str,
        name: str,
        node_rank: int,
        status: Path | None,
        *,
        beside_ranks: bool,
        on_deleted: Callable[[list[int]], None] = lambda _: None,
        copies: KeptCopies,
    ) -> None:
        self._on_deleted = on_deleted
        self._copies = copies
        self._beside_ranks = beside_ranks
        self._directory = directory
        self._job = job
        self._name = name
        self._node_rank = node_rank
        self._status_file = status
        self._tokens: set[str] = set()
        """The random parts of this writer's file names, which keep two writers of one rank's file apart."""
        self._begun_drafts: list[tuple[Draft, drafts.Layout]] = []
        """Every draft that this writer has worked on, for the clean-up at the end of `run`."""

    def run(self) -> None:
        """Return once the disk is as new as the newest complete snapshot. Raises CheckpointError or OSError."""
        try:
            for pause in _RETRY_PAUSES:
                try:
                    self._try_once()
                except OSError as error:
                    # Waiting cures neither a full disk nor a permission, and an object store does its own retries.
                    if is_full(error) or isinstance(error, PermissionError | StoreError):
                        raise
                    print(f"trying again after: {error}", flush=True)
                    time.sleep(pause * reads.PAUSE_S)
                else:
                    return
            self._try_once()
        finally:
            self._remove_lone_drafts()

    def _try_once(self) -> None:
        try:
            self._write_newest(_FIRST_PEER_TIMEOUT_S)
        except _PeerMissingError:
            self._write_newest(_PEER_TIMEOUT_S)

    def _write_newest(self, timeout_s: float) -> None:
        _check_fence(self._directory, self._job)
        # Earlier writers may have finished a draft, and died before they could commit it.
        drafts.commit_finished(self._directory, self._job)
        survey = SnapshotSurvey(self._job, self._node_rank, timeout_s)

        # A key is a snapshot's (attempt, step). Try the newest, and then older ones if it is incomplete or damaged.
        problems: list[str] = []
        for key in filter(self._is_needed, survey.keys()):
            with collector_paused():  # there are several objects for each shard of each rank
                # As rank 0 of a world of 1, this process reads the headers of all ranks by itself.
                snapshot_or_reason = gather_snapshot(Consensus(0, 1), key, survey.index(key))
            if isinstance(snapshot_or_reason, str):
                problems.append(f"step {key.step}: {snapshot_or_reason}")
                continue
            try:
                self._write(key, RankFiles(snapshot_or_reason, self._directory, self._name), survey)
            except DamagedError as error:
                problems.append(f"step {key.step}: {error}")
            else:
                return

        if problems and survey.unreachable_node_errors:
            raise _PeerMissingError(f"{problems[0]}; {survey.unreachable_node_errors[0]}")
        if problems:
            raise CheckpointError(problems[0])

    def _is_needed(self, key: SnapshotKey) -> bool:
        """Whether a restart would prefer this snapshot to every checkpoint."""
        newest = _find_newest(self._directory, self._job)
        if newest is not None and newest.step >= key.step:
            return False
        # A snapshot is overtaken if a later attempt has resumed from an earlier step.
        return key.step > 0 and overtaken_by(key.attempt, key.step, claimed_resume_steps(self._directory)) is None

    def _write(self, key: SnapshotKey, files: RankFiles, survey: SnapshotSurvey) -> None:
        """Write missing files until the draft is committed, by this writer or by another one."""
        if self._beside_ranks and self._would_hinder_ranks(key, files):
            return
        layout = files.layout
        if self._status_file is not None:
            with suppress(OSError):  # the others then take this writer for one that is still starting
                self._status_file.write_text(layout.id)

        # Where no folder can be renamed, as in an object store, writing the manifest is the commit.
        by_manifest = commit.commits_by_manifest(self._directory)
        draft = Draft.of_snapshot(self._directory, key.attempt, key.step, by_manifest=by_manifest)
        self._begun_drafts.append((draft, layout))

        if not isinstance(self._directory, Path):
            self._complete(draft, key, files, survey)
            return

        milestones = self._default_milestones(files)
        seen: list[CheckpointInfo] = []
        with suppress(OSError):  # the snapshot may need no room
            seen = [] if milestones is None else milestones.find()
        room = RoomForSave(self._directory, files.bytes, milestones, self._copies, seen)
        try:
            self._complete_making_room(draft, key, files, survey, room)
        finally:
            # Only one writer's result may be heard, so each tells of the others' deletions too.
            with suppress(OSError):
                left = get_storage(self._directory).folders(self._directory) if seen else []
                self._on_deleted([milestone.step for milestone in seen if milestone.path.name not in left])

    def _default_milestones(self, files: RankFiles) -> DefaultMilestones | None:
        """Return those that may make room, if any. Beside the ranks, that is left to their final save."""
        mark = files.layout.manifest.values.get(MARK)
        if mark is None or self._beside_ranks or not isinstance(self._directory, Path):
            return None
        return DefaultMilestones(self._directory, RetentionPolicy(**mark), on_deleted=lambda _: None)

    def _complete_making_room(
        self, draft: Draft, key: SnapshotKey, files: RankFiles, survey: SnapshotSurvey, room: RoomForSave
    ) -> None:
        while True:
            try:
                self._complete(draft, key, files, survey)
            except (OSError, CheckpointError) as error:
                if not lacks_room(error):
                    raise
                _check_fence(self._directory, self._job)
                if not room.make(written=sum(get_storage(draft.folder).files(draft.folder).values())):
                    raise
            else:
                return

    def _complete(self, draft: Draft, key: SnapshotKey, files: RankFiles, survey: SnapshotSurvey) -> None:
        layout = files.layout
        written: set[int] = set()
        while True:
            # The order of these three questions matters. A writer exits only after its last receipt, so one that has
            # finished by the first has no files missing in the second. A commit removes the receipts, which makes all
            # files seem missing, but then the third finds the new checkpoint.
            writers = survey.ask_writers(key, layout.id)
            missing = draft.missing_ranks(layout)
            if not self._is_needed(key):
                return
            _check_fence(self._directory, self._job)
            if not missing:
                draft.commit(layout)
                return
            # Something has deleted what this writer had finished. The OSError makes `run` begin again.
            if written.intersection(missing):
                raise FileNotFoundError(f"{draft.folder} has lost files")

            division = Division(survey.nodes, layout.manifest.world_size, writers)
            ranks = division.next_ranks(self._node_rank, missing)[:_FILES_AT_ONCE]
            if ranks:
                draft.begin(layout)
                with ThreadPoolExecutor(_FILES_AT_ONCE) as pool:
                    written.update(pool.map(partial(self._write_rank, draft, files), ranks))
            else:
                # Other writers are at work on all the missing files.
                time.sleep(_PAUSE_PER_NODE_S * survey.nodes)

    def _would_hinder_ranks(self, key: SnapshotKey, files: RankFiles) -> bool:
        """Whether the ranks are saving this step or a later one, or the disk lacks the space for two checkpoints."""
        for folder, step, attempt in list_unfinished(self._directory):
            if attempt == key.attempt and step >= key.step and not drafts.has_draft_name(folder):
                return True
        free = get_storage(self._directory).free_bytes(self._directory)  # negative if it is unknown
        spare = self._copies.measure_beside(self._directory) if isinstance(self._directory, Path) else 0
        return free >= 0 and free + spare < 2 * files.bytes

    def _write_rank(self, draft: Draft, files: RankFiles, rank: int) -> int:
        token = secrets.token_hex(4)
        self._tokens.add(token)
        path = draft.path_for(rank, token)
        try:
            receipt = files.write(rank, path)
        except BaseException:
            with suppress(OSError):
                get_storage(path).remove(path)
            raise
        draft.add(receipt)
        # The newline is part of the text, so that the lines of several threads do not mix.
        print(f"wrote {path.name}\n", end="", flush=True)
        return rank

    def _remove_lone_drafts(self) -> None:
        """Remove the unfinished drafts to which only this writer has contributed.

        Other writers' files may be in use, by nodes that this one cannot reach. The next attempt removes those.
        """
        for draft, layout in self._begun_drafts:
            with suppress(OSError):
                if draft.missing_ranks(layout):
                    draft.remove_if_only_of(self._tokens)


def _check_fence(directory: StoragePath, job: str) -> None:
    """Raise CheckpointError if the directory has passed to another run, or to an attempt without this node."""
    # By attempt: the job that has claimed the directory.
    owners = fencing.read_owners(directory)
    if other_jobs := set(owners.values()) - {job, None}:
        raise CheckpointError(f"another run, {other_jobs.pop()}, has claimed {directory}")

    attempt = env.get(env.ATTEMPT)
    if attempt and int(attempt) < max(owners, default=0):
        raise CheckpointError(f"attempt {attempt} is not the newest: attempt {max(owners)} has claimed {directory}")


def _find_newest(directory: StoragePath, job: str) -> CheckpointInfo | None:
    """Return the job's newest complete checkpoint.

    One that stays unreadable does not count, because it is better to write a step twice than not at all.
    """
    checkpoints = scan(directory, tensors=False)
    if any(checkpoint.read_error for checkpoint in checkpoints):
        time.sleep(reads.PAUSE_S)
        checkpoints = scan(directory, tensors=False)

    for checkpoint in checkpoints:
        if checkpoint.is_left_early:
            continue
        if checkpoint.state == "complete" and checkpoint.manifest is not None and checkpoint.manifest.job == job:
            return checkpoint
    return None


if __name__ == "__main__":
    main()
