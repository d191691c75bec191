"""Passes a process's file operations and programs to the recorder, and in a restart checks each of them first."""

import os
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from types import CodeType
from typing import Any, Final

from zrun.core.strings.formatting import format_list
from zrun.restart.edits import callers, obstacles
from zrun.restart.edits.late_edits import LaunchedCode
from zrun.restart.edits.recorder import InputRecorder
from zrun.restart.edits.selection import SETTINGS_SUFFIXES, absolute
from zrun.restart.edits.serving import ServedFiles
from zrun.watch.process import own_modules

_COPIERS: Final = frozenset({"shutil", "tarfile", "zipfile", "wandb.sdk.lib.hashutil"})
"""The modules that open a file only to copy, archive or upload it."""
_COMMAND_INDEX: Final = {"subprocess.Popen": 1, "os.posix_spawn": 1, "os.exec": 1, "os.system": 0, "fork_exec": 0}
"""The events that start a program, each with the position of the command among its arguments."""


class _Busy(threading.local):
    is_set = False


class Listener:
    """`launched` is given in a restart that must run the launched code, and `served` if that has edited files."""

    def __init__(
        self,
        recorder: InputRecorder,
        is_set_up: Callable[[], bool],
        *,
        reads_settings: bool,
        launched: LaunchedCode | None,
        served: ServedFiles | None,
    ) -> None:
        self.recorder = recorder
        self.reads_settings = reads_settings
        self.launched = launched
        self.reaches_workers = False
        """The process passes all this on to the workers that it spawns."""
        self._served = served
        self._texts = served.texts if served else {}
        self._is_set_up = is_set_up
        self._busy = _Busy()

    def on_event(self, event: str, args: tuple[Any, ...]) -> None:
        if self._busy.is_set:  # the recorder's own read
            return
        self._busy.is_set = True
        try:
            self._pass_on(event, args)
        except Exception as error:
            if self._texts:  # the error disables the listener, and nothing would then keep the edit out
                self._refuse(list(self._texts), f"zrun's check of the restart has failed ({error!r})")
            raise
        finally:
            self._busy.is_set = False

    def note_loaded_modules(self, names: Iterable[str]) -> None:
        """Call for the modules that were imported out of zrun's sight, as by a fork server."""
        for file in filter(None, map(own_modules.file_of, names)):
            if file.endswith(".py") and own_modules.is_user_file(absolute(file)):
                self.on_event("preloaded", (file,))

    def _pass_on(self, event: str, args: tuple[Any, ...]) -> None:
        recorder = self.recorder
        if event == "exec":
            if getattr(args[0], "co_name", "") == "<module>" and args[0].co_filename.endswith(".py"):
                self._on_module(absolute(args[0].co_filename), args[0])
            return
        if event in _COMMAND_INDEX:
            self._on_program(args[_COMMAND_INDEX[event]], replaces_process=event == "os.exec")
            return
        if not isinstance(args[0], str | bytes | os.PathLike):  # such as a file descriptor
            return

        name = os.fsdecode(args[0])
        if recorder.is_own(name):  # such as the record, which another thread writes
            return
        if event == "preloaded":
            self._on_module(absolute(name), None)
        elif event == "open" and args[2] & (os.O_WRONLY | os.O_RDWR):
            recorder.note_written(name, is_set_up=self._is_set_up())
        elif event == "open":
            self._on_read(name)
        elif event == "shutil.copyfile":
            if isinstance(args[1], str | bytes | os.PathLike):
                recorder.note_copied(name, os.fsdecode(args[1]))
        elif event == "os.rename":
            recorder.note_removed(name)
            recorder.note_removed(os.fsdecode(args[1]))
            recorder.note_written(os.fsdecode(args[1]), is_set_up=self._is_set_up())
        elif len(args) == 1 or args[1] in (None, -1):  # otherwise the name is relative to a descriptor
            recorder.note_removed(name)

    def _on_module(self, file: str, code: CodeType | None) -> None:
        selection = self.recorder.selection
        if file not in self._texts and not selection.may_be_input(file):
            if self.launched is not None and self._is_set_up() and self.launched.is_reinstalled(file):
                self._refuse(list(self._texts), f"{file} has been installed since")
            self.recorder.note_executed(file, "")  # it may be a copy of an input
            return
        name = "" if code is None else callers.name_plain_import()
        if self._served is not None and file in self._texts:
            if code is None or not self._served.has_compiled(code):
                self._refuse([file], obstacles.describe_use(file))
        elif self.launched is not None and self._is_set_up():
            with suppress(OSError):  # code may name a file that does not exist
                what = self.launched.find_edit(file, name, is_in_project=file.startswith(selection.roots))
                if what and not self.recorder.has_written(file):
                    self.launched.end_job(what)
        self.recorder.note_executed(file, name)

    def _on_read(self, name: str) -> None:
        if name.endswith(".pyc"):
            return
        is_set_up = self._is_set_up()
        if name.endswith(".py"):
            if absolute(name) in self._texts and callers.opens_for_traceback():  # linecache has been cleared
                self._refuse([absolute(name)], obstacles.describe_use(name))
            if not callers.uses_text():
                return
        if self.reads_settings and is_set_up and self._check_settings(name):
            self.recorder.note_read(name)
        if self.recorder.admit_opened(file := absolute(name)) and self._uses_content(file):
            self.recorder.note_opened(file)

        if name.endswith(".py") and is_set_up:
            self._on_use(absolute(name))
        elif "__pycache__/" in name and (path := Path(absolute(name))).parent.name == "__pycache__":
            # A compiler such as Numba keeps a module's machine code there, and takes it for that of the file.
            self._on_use(str(path.parent.with_name(f"{path.name.partition('.')[0]}.py")))
        elif name.endswith(".nbi"):  # Numba's index in NUMBA_CACHE_DIR, which names only the module's stem
            for module in self.recorder.list_inputs(f"{Path(name).name.partition('.')[0]}.py"):
                self._on_use(module)

    def _check_settings(self, name: str) -> bool:
        """Return whether the file that is being opened may be a settings file."""
        if callers.find_opener() in _COPIERS | callers.IMPORTERS:
            return False
        file = absolute(name)
        # It is probably a model card, but may be a prompt that was edited together with the modules.
        is_of_library = self.recorder.selection.is_document(file) and callers.is_library()
        # Other formats, such as JSON, may be parts of a checkpoint.
        if is_of_library or file.endswith((*SETTINGS_SUFFIXES, "/.env")):
            self._check_unchanged(file)
        return not is_of_library

    def _check_unchanged(self, file: str) -> None:
        """The file may be new, or may have been edited after the comparison."""
        if self.launched is None or not self._texts or not self.recorder.selection.may_be_input(file):
            return
        since = self.launched.restarted_at if self.recorder.is_input(file) else self.launched.launched_at
        with suppress(OSError):
            if Path(file).stat().st_ctime > since and not self.recorder.has_written(file):
                self._refuse(list(self._texts), f"{Path(file).name} has changed too")

    def _uses_content(self, file: str) -> bool:
        if callers.find_opener() in _COPIERS | callers.IMPORTERS or callers.find_caller().startswith("zrun."):
            return False
        return not (self.recorder.selection.is_document(file) and callers.is_library())

    def _on_use(self, file: str) -> None:
        if file in self._texts:
            self._refuse([file], obstacles.describe_use(file))
        self.recorder.note_used(file)

    def _on_program(self, command: Any, *, replaces_process: bool) -> None:
        parts = [command] if isinstance(command, str | bytes | os.PathLike) else command or ()
        words = [word for part in parts if isinstance(part, str | bytes | os.PathLike) for word in _split(part)]
        if not words or "zrun.worker" in words:  # a rank compares the files itself
            return
        is_set_up = self._is_set_up()
        if replaces_process or callers.may_run_modules(
            words, is_set_up=is_set_up, reaches_workers=self.reaches_workers
        ):
            # The first word may also set a variable, whose value does not belong in the record.
            program = next((Path(word).name for word in words if "=" not in word), "a program")
            if self._texts and is_set_up:
                self._refuse(list(self._texts), obstacles.describe_program(program))
            self.recorder.note_program(program)

    def _refuse(self, files: Sequence[str], reason: str) -> None:
        if self.launched is not None:
            verb = "was" if len(files) == 1 else "were"
            self.launched.end_job(f"{format_list(files, 3)} {verb} edited while the job ran, and {reason}")


def _split(part: "str | bytes | os.PathLike[str]") -> list[str]:
    return os.fsdecode(part).split()
