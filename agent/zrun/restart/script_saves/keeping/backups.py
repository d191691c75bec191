"""Keeps the files of earlier attempts that the script is about to destroy, and tells the user where they are."""

from pathlib import Path

from zrun.formats.script_saves import kept_files, replaced_saves
from zrun.formats.script_saves.history import SavedFile
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.script_saves.keeping.removed_saves import NOT_PRESERVED
from zrun.watch.rank.context import RankContext


class Backups:
    """Keeps attempt 1's `out/last.pt` as `folder/attempt-1/out/last.pt`, or near the file itself if that fails."""

    def __init__(self, rank: RankContext, ledger: Ledger, folder: Path) -> None:
        self.folder = folder
        self._rank = rank
        self._ledger = ledger
        self._workdir = Path.cwd()
        self._original_paths: dict[Path, Path] = {}
        """For each renamed file, its first path, after which its backup is named.

        A script may rename several files to `old.pt` in turn, and their backups must not collide.
        """
        self._announced_fates: set[str] = set()

    def follow_rename(self, path: Path, new_path: Path) -> None:
        self._original_paths[new_path] = self._original_paths.pop(path, path)

    def place_of(self, path: Path, attempt: int) -> Path:
        return self.folder / kept_files.name_in(attempt, path, self._workdir)

    def record(self, path: Path, place: Path) -> None:
        """Let the copy at `place` make room for a write that needs it, unless the job must end rather than lose one."""
        if not self._rank.settings.strict:
            replaced_saves.record_preserved(self._ledger, self.folder, path, place)

    def keep(self, path: Path, file: SavedFile, root: Path, fate: str, *, in_place: bool) -> Path | None:
        """Keep the file at `path`, and return its place, or None after an error.

        `root` is the file or folder that the script destroys. `fate` is the phrase with which the warning says what
        happens to the file. `in_place` means that the file is overwritten rather than unlinked.
        """
        name = kept_files.name_in(file.attempt, self._original_paths.pop(path, path), self._workdir)
        # The first target is in `folder`, and the fallback is beside `root`.
        targets = kept_files.places(self.folder, name, root.parent)
        try:
            # Try a hard link, and then a copy. A link would not survive a write in place, so that always needs a copy.
            backup = kept_files.keep(path, targets, *kept_files.means_against(in_place=in_place))
        except OSError as error:
            if not file.kind:  # it is a log, which no resume needs, so it is lost without a warning
                return None
            self._rank.report_risk(
                NOT_PRESERVED,
                f"{path} of attempt {file.attempt} is being replaced and could not be preserved: {error}",
                "Free some disk space. Set checkpoint.strict to stop the job before a checkpoint is lost.",
            )
            return None

        # Warn once for each fate, and for every file that has gone to the fallback, where the user would not look.
        if fate not in self._announced_fates or backup != targets[0]:
            self._announced_fates.add(fate)
            self._rank.warn(f"{path} of attempt {file.attempt} {fate}. It is preserved as {backup}")
        return backup
