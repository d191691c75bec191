"""A draft: the folder in which several nodes write one snapshot, and which any process can commit as a checkpoint.

The writers may die, lose each other, or write the same rank's part twice. So they take no lock, and only add files:

    layout-ID.json              the manifest without its files, and the ranks that need a file
    rank-R.TOKEN.safetensors    one rank's part; each writer has its own token
    rank-R.TOKEN.json           the receipt for that file, written once the file is durable

Whoever finds a receipt for every rank of a layout creates the manifest, which chooses one file for each rank. The first
manifest stays, unless a kill has left only half of it. The folder then gets its final name, and loses the layouts and
receipts. Duplicate parts are deleted only by a writer who is sure that the stored manifest is its own. Storage without
exclusive creation cannot promise that, so they remain there.

A writer (state/snapshot/persist.py) gets its Draft from `of_snapshot`, and calls `begin`. For each rank that it writes,
it fills the file `path_for` and calls `add`. Once `missing_ranks` is empty, it calls `commit`. If all writers die just
before that, `commit_finished` makes up for it.

The folder goes from `step-000500.attempt-2.0.tmp` to `step-000500`. On storage without renames, it is called
`step-000500.attempt-2.0` throughout, and the manifest alone commits it.
"""

import json
import re
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

from zrun.core.errors import CheckpointError
from zrun.core.host.atomic_files import fsync_folder
from zrun.core.storage import moves
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath
from zrun.core.strings.formatting import current_timestamp
from zrun.formats.checkpoint.directory import claimed_resume_steps, folder_name, newest_complete, overtaken_by
from zrun.formats.checkpoint.manifest import MANIFEST, OMITTING_FORMAT, Manifest, Omitted, ShardFile, read_outline

FORMAT: Final = 1
_TEMPORARY: Final = ".tmp"
_FOLDER: Final = re.compile(r"step-(\d{6,})\.attempt-(\d+)\.0(?:\.tmp)?")
"""A draft's name. The groups are its step and its attempt."""
_LAYOUT: Final = re.compile(r"layout-([0-9a-f]+)\.json")
_PART: Final = re.compile(r"rank-\d+\.(?P<token>[0-9a-f]+)\.(?P<suffix>json|safetensors)")
"""The name of a rank's tensor file, or of its receipt."""


@dataclass(frozen=True, slots=True)
class Layout:
    """The plan of a checkpoint: its manifest without the files, and the `ranks` that must each supply a file.

    `id` is a digest of which shard goes into which rank's file. Only the files of one layout fit together.
    """

    id: str
    manifest: Manifest
    ranks: list[int]


@dataclass(frozen=True, slots=True)
class Receipt:
    """Says that `file` is complete. `layout` is the id of the layout for which it was written."""

    layout: str
    file: ShardFile
    omitted: Omitted
    """The size and the sources of the frozen tensors of which the file has only digests."""


class Draft:
    """One process's view of a draft. It lists the folder for each question, and caches only the immutable records.

    All methods may raise OSError, also because another process has just committed or removed the folder.
    """

    def __init__(self, folder: StoragePath) -> None:
        self.folder = folder
        self._store = get_storage(folder)
        self._records: dict[str, dict[str, Any]] = {}
        """The layouts and receipts that have been read, by file name."""

    @classmethod
    def of_snapshot(cls, directory: StoragePath, attempt: int, step: int, *, by_manifest: bool) -> "Draft":
        """Return the draft for a snapshot. With `by_manifest`, it is committed in place and not by a rename.

        The `.0` in its name keeps it apart from a save of the same step that the ranks have begun.
        """
        name = f"{folder_name(step)}.attempt-{attempt}.0"
        if not by_manifest:
            name += _TEMPORARY
        return cls(directory / name)

    def begin(self, layout: Layout) -> None:
        """Create the folder and record the layout, unless another writer has."""
        name = f"layout-{layout.id}.json"
        with suppress(FileExistsError):
            self._write_record(name, {"ranks": layout.ranks, "manifest": layout.manifest.to_json()})

    def create_folder(self) -> None:
        """For a writer that has no layout yet. An object store has no folders."""
        if isinstance(self.folder, Path):
            self.folder.mkdir(exist_ok=True)

    def path_for(self, rank: int, token: str) -> StoragePath:
        return self.folder / f"rank-{rank}.{token}.safetensors"

    def add(self, receipt: Receipt) -> None:
        """Record a finished file. It may now be committed at any moment, so its writer must leave it alone."""
        self._write_record(receipt.file.path.removesuffix(".safetensors") + ".json", asdict(receipt))

    def receipts(self, layout: Layout) -> dict[int, Receipt]:
        """Return a receipt for each rank whose file is complete."""
        sizes = self._store.files(self.folder)
        by_rank: dict[int, Receipt] = {}
        for name in sorted(sizes):
            match = _PART.fullmatch(name)
            if match is None or match["suffix"] != "json":
                continue
            record = self._read_record(name)
            if record is None or record["layout"] != layout.id:
                continue
            file = ShardFile(**record["file"])
            # If the file is gone or truncated, its receipt does not count, and the rank needs another writer's.
            if sizes.get(file.path) == file.bytes:
                by_rank.setdefault(file.rank, Receipt(layout.id, file, Omitted(**record["omitted"])))
        return by_rank

    def layouts(self) -> list[Layout]:
        layouts = []
        for name in sorted(self._store.files(self.folder)):
            match = _LAYOUT.fullmatch(name)
            if match and (record := self._read_record(name)):
                with suppress(CheckpointError):  # a damaged draft is as good as an unfinished one
                    layouts.append(Layout(match[1], Manifest.from_json(record["manifest"]), record["ranks"]))
        return layouts

    def missing_ranks(self, layout: Layout) -> list[int]:
        receipts = self.receipts(layout)
        return [rank for rank in layout.ranks if rank not in receipts]

    def commit(self, layout: Layout) -> None:
        """Make a finished draft a checkpoint.

        The caller must have checked the claims: no later attempt may have resumed from an earlier step.
        """
        receipts = self.receipts(layout)
        if receipts.keys() != set(layout.ranks):
            raise FileNotFoundError(f"{self.folder} has lost files")
        manifest = _complete_manifest(layout, [receipts[rank] for rank in layout.ranks])
        is_our_manifest = self._create_manifest(manifest)

        checkpoint = self._give_final_name(manifest.step)
        with suppress(OSError):  # the checkpoint is valid with further files too
            _remove_unlisted(checkpoint, manifest, duplicates_too=is_our_manifest)

    def _create_manifest(self, manifest: Manifest) -> bool:
        """Create the manifest unless another writer has. Return whether the stored one is certainly this one."""
        path = self.folder / MANIFEST
        text = manifest.to_json().encode()
        try:
            # This returns False on storage that cannot rule out that another writer created the file at the same time.
            is_exclusive = self._store.create(path, text)
        except FileExistsError:
            is_exclusive = False
            try:
                # The existing manifest is read only to test that it is whole.
                read_outline(self.folder, tensors=False)
            except (CheckpointError, UnicodeDecodeError):  # without hard links, a kill can leave half of it
                self._store.write(path, text)

        # If another process had just renamed the folder, writing the manifest has recreated it without tensor files.
        names = self._store.files(self.folder)
        if not any(file.path in names for file in manifest.files):
            self._store.remove(path)
            raise FileNotFoundError(f"{self.folder} has lost its files")
        return is_exclusive

    def _give_final_name(self, step: int) -> StoragePath:
        """Rename a `.tmp` folder, and return the checkpoint's path. A draft that is committed in place stays."""
        folder = self.folder
        if not isinstance(folder, Path) or folder.suffix != _TEMPORARY:
            return folder

        final = folder.with_name(folder_name(step))
        if self._store.exists(final):
            # The existing folder is an invalid checkpoint of this step, or this very draft, which another process has
            # just committed. Nothing tells the two apart atomically. So that folder is left to the retention policy,
            # and the draft only loses its `.tmp`.
            final = folder.with_suffix("")
        if not moves.try_rename(folder, final):
            return _move_by_file(folder)
        fsync_folder(final.parent)
        return final

    def remove_if_only_of(self, tokens: set[str]) -> None:
        """Delete the folder, unless it has a manifest, or a file of a writer whose token is not in `tokens`."""
        names = self._store.files(self.folder)
        writers = {match["token"] for name in names if (match := _PART.fullmatch(name))}
        if MANIFEST not in names and writers <= tokens:
            with suppress(FileNotFoundError):
                self._store.remove_all(self.folder)

    def _write_record(self, name: str, fields: dict[str, Any]) -> None:
        self._store.create(self.folder / name, json.dumps({"format": FORMAT, **fields}).encode())

    def _read_record(self, name: str) -> dict[str, Any] | None:
        """Return a layout's or a receipt's JSON, or None if it is gone, unfinished or of another format."""
        if name not in self._records:
            try:
                record = json.loads(self._store.read(self.folder / name))
            except (FileNotFoundError, ValueError):
                return None
            if record.get("format") != FORMAT:
                return None
            self._records[name] = record
        return self._records[name]


def _complete_manifest(layout: Layout, receipts: list[Receipt]) -> Manifest:
    """Add the files to the layout's manifest. If they omit frozen tensors, it gets the format that allows that."""
    manifest = replace(layout.manifest, saved_at=current_timestamp(), files=[receipt.file for receipt in receipts])
    omitted_bytes = sum(receipt.omitted.bytes for receipt in receipts)
    if not omitted_bytes:
        return manifest
    model_files = sorted({path for receipt in receipts for path in receipt.omitted.model_files})
    return replace(manifest, format=OMITTING_FORMAT, omitted=Omitted(omitted_bytes, model_files))


def _move_by_file(folder: Path) -> Path:
    """Move the files one by one, the manifest last, because the folder cannot be renamed after all.

    gcsfuse can be set to rename only folders with few files, so zrun's test with a small folder may have succeeded.
    Several processes may do this at once. Each comes to the manifest only after all files have been moved.
    """
    final = folder.with_suffix("")
    names = [file.path for file in read_outline(folder, tensors=False).files]
    final.mkdir(exist_ok=True)
    for name in [*names, MANIFEST]:
        try:
            (folder / name).rename(final / name)
        except FileNotFoundError:
            (final / name).stat()  # raises unless another process has moved it
    fsync_folder(final)
    with suppress(OSError):
        moves.remove_files(folder)
    return final


def _remove_unlisted(checkpoint: StoragePath, manifest: Manifest, *, duplicates_too: bool) -> None:
    """Delete the layouts and receipts, and with `duplicates_too` the tensor files that `manifest` does not list.

    The latter is safe only if `manifest` is the stored one. Another writer's may list just those files.
    """
    store = get_storage(checkpoint)
    listed = {file.path for file in manifest.files}
    for name in store.files(checkpoint):
        is_of_draft = _LAYOUT.fullmatch(name) or _PART.fullmatch(name)
        if is_of_draft and name not in listed and (duplicates_too or name.endswith(".json")):
            store.remove(checkpoint / name)


def has_draft_name(folder: StoragePath) -> bool:
    return _FOLDER.fullmatch(folder.name) is not None


def is_written_snapshot(manifest: Manifest) -> bool:
    """Whether the checkpoint comes from a draft. The ranks' own saves have no token in their files' names."""
    return any(_PART.fullmatch(file.path) for file in manifest.files)


def find_finished(directory: StoragePath, job: str | None = None) -> list[tuple[Draft, Layout]]:
    """Return the drafts that lack only their commit, and would be the job's newest valid checkpoint. Raises OSError."""
    matches = [match for name in get_storage(directory).folders(directory) if (match := _FOLDER.fullmatch(name))]
    if not matches:
        return []

    saved_step = newest_complete(directory, job) or 0
    resume_steps = claimed_resume_steps(directory)
    finished = []
    for match in matches:
        step = int(match[1])
        # A draft is overtaken if a later attempt has resumed from an earlier step, and so has abandoned this state.
        if step <= saved_step or overtaken_by(int(match[2]), step, resume_steps) is not None:
            continue
        draft = Draft(directory / match[0])
        layouts = [layout for layout in draft.layouts() if job in {None, layout.manifest.job}]
        finished += [(draft, layout) for layout in layouts if not draft.missing_ranks(layout)]
    return finished


def commit_finished(directory: StoragePath, job: str) -> None:
    """Commit the newest draft whose writers have finished all parts, but not the commit. Raises OSError."""
    if finished := find_finished(directory, job):
        draft, layout = max(finished, key=lambda pair: pair[1].manifest.step)
        with suppress(FileNotFoundError):  # a writer was faster
            draft.commit(layout)
