"""Records the commit in wheels and source distributions, for `zrun --version`."""

import runpy
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class CommitHook(BuildHookInterface):  # type: ignore[type-arg]
    """Adds a file with the commit to the build, without writing to the source tree."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        core = Path(self.root, "runner/zrun/core")
        module = runpy.run_path(str(core / "commit.py"))
        name = module["RECORD"]

        # An editable install runs from the clone, and a source distribution already has the file.
        if version == "editable" or (core / name).exists():
            return
        commit = module["find_commit"]()
        if not commit:
            return

        self._folder = tempfile.TemporaryDirectory()  # removed with the hook, after the build
        record = Path(self._folder.name, name)
        record.write_text(f"{commit}\n")
        prefix = "runner/" if self.target_name == "sdist" else ""
        build_data["force_include"][str(record)] = f"{prefix}zrun/core/{name}"
