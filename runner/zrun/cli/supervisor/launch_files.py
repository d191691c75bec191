"""Keeps the files that a launch wrote in memory, and writes them again if the run directory is deleted."""

import contextlib
from pathlib import Path

from zrun.cli.supervisor.backend import backend_path
from zrun.core.host import atomic_files, private_files
from zrun.core.run_dir import RunFolder


class LaunchFiles:
    """The coordinator restores its own files once the token is back, so the token is written last."""

    def __init__(self, folder: RunFolder) -> None:
        self._folder = folder
        self._contents: dict[Path, bytes] = {}
        paths = (folder.gitignore, folder.job_yaml, folder.spec_json, folder.plan, folder.slurm_job)
        for path in (*paths, backend_path(folder), folder.token):
            with contextlib.suppress(OSError):  # not every launch writes them all
                self._contents[path] = path.read_bytes()

    def restore(self) -> None:
        """Raises OSError, also if the whole project was deleted, which must stay deleted."""
        self._folder.root.parent.parent.stat()
        private_files.make_folder(self._folder.root)
        for path, data in self._contents.items():
            if not path.exists():
                atomic_files.write_bytes(path, data)
