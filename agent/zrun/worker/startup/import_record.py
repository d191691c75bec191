"""Records what a script imports before its first step, and the state of the process at each import.

A library may read anything while it is imported. A standby therefore repeats the recorded imports only as long as its
own state equals the recorded one (preload.py). Only outermost imports are listed, since they bring the rest.

If a script sets HF_HOME and then imports transformers, the record has an `Import` of transformers with that variable,
and none for the libraries that this import loads. `ImportRecorder` writes the record in a rank. Both the rank and the
standby describe themselves with a `ProcessState`.
"""

import contextlib
import hashlib
import json
import os
import re
import sys
import threading
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from types import FrameType
from typing import Any, Final, NamedTuple

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.hooks.patches import acquire
from zrun.core.host import atomic_files
from zrun.core.host.trust import read_own
from zrun.core.ipc.rank_secrets import declared_secrets
from zrun.core.release import stamp
from zrun.core.strings.redact import Redactor
from zrun.watch.process import own_modules
from zrun.watch.rank.context import RankContext
from zrun.worker.startup.own_code import Executed, OwnCodeTracker, users_file

FILE: Final = "imports-{}.json"
"""The record's name in the node's directory. The placeholder is the local rank."""
_WRITE_EVERY_S: Final = 10.0
"""How often the watcher thread writes a record that has grown, so that a script without steps gets one too."""
_SECRET: Final = re.compile(r"TOKEN(?!IZ)|KEY|SECRET|PASS|CREDENTIAL|AUTH", re.IGNORECASE)
_URL_WITH_LOGIN: Final = re.compile(r"://[^/]*@")

Variables = dict[str, str | None]
"""Changes to the environment. None means removed."""


@dataclass(frozen=True)
class Import:
    """An outermost import, and the state before it."""

    module: str
    packages: str
    """A digest of the loaded packages that are neither standard nor the user's, and of the import hooks."""
    process: str
    """A digest of sys.path, the working directory, the CPU affinity, blocked modules and loaded native libraries."""
    variables: Variables
    """The changes to the environment since the script's first line."""
    own: list[str] = field(default_factory=list)
    """The user's loaded modules and packages."""

    @property
    def package(self) -> str:
        return self.module.partition(".")[0]


@dataclass(frozen=True)
class ImportRecord:
    imports: list[Import] = field(default_factory=list)
    zrun_modules: list[str] = field(default_factory=list)
    """What zrun loaded to start the rank, and to instrument those imports."""
    variables: Variables | None = None
    """The changes to the environment up to the first step, without secrets. None if no step has completed."""
    executed: list[list[Executed]] = field(default_factory=list)
    """For each of the `imports`, the user's code that has run since the one before. Empty up to zrun 0.11."""

    @staticmethod
    def read(path: Path) -> "ImportRecord":
        """A missing or damaged file gives an empty record, and so does another user's."""
        try:
            stored = json.loads(read_own(path))
            imports = [Import(**fields) for fields in stored["imports"]]
            executed = [[Executed(*fields) for fields in files] for files in stored.get("executed", ())]
            return ImportRecord(imports, stored["zrun_modules"], stored["variables"], executed)
        except (OSError, ValueError, TypeError, KeyError):
            return ImportRecord()


class ProcessState:
    """Describes the process relative to this object's creation, so that a rank and a standby can be compared."""

    def __init__(self, script_dir: str | None) -> None:
        """`script_dir` is an entry of sys.path to ignore, since a standby does not have it."""
        self._environment = env.snapshot()
        self._script_dir = script_dir
        self._libraries: list[str] = []
        if patches := acquire("standby-libraries"):
            patches.on_audit_events(self._record_library)

    def _record_library(self, _event: str, args: tuple[Any, ...]) -> None:
        """Note a native library that is loaded before torch. Later loads would include zrun's own."""
        if args[0] and "torch" not in sys.modules:
            self._libraries.append(str(args[0]))

    def variables(self) -> Variables:
        now = env.snapshot()
        before = self._environment
        changed = {name for name, _ in now.items() ^ before.items() if not name.startswith("ZRUN_")}
        return {name: now.get(name) for name in sorted(changed)}

    def describe_before_import(self, module: str) -> Import:
        """Describe the process as it is now, just before `module` is imported."""
        modules = sys.modules.copy()
        loaded = {name for name in modules if "." not in name and not is_standard(name)}
        user_packages = sorted(filter(own_modules.is_user_package, loaded))
        packages = sorted(loaded.difference(user_packages))
        finders = sorted({type(finder).__qualname__ for finder in sys.meta_path if not is_standard(finder.__module__)})
        # A script blocks an import with `sys.modules["tensorflow"] = None`.
        blocked = sorted(name for name, value in modules.items() if value is None)

        path = [str(entry) for entry in sys.path if entry != self._script_dir]
        process = (path, Path.cwd(), sorted(os.sched_getaffinity(0)), sys.getdlopenflags(), blocked, self._libraries)
        return Import(module, _digest((packages, finders)), _digest(process), self.variables(), user_packages)


def is_standard(name: str) -> bool:
    """Whether the module belongs to Python or zrun."""
    package = name.partition(".")[0]
    if package in sys.stdlib_module_names:
        return package not in own_modules.shadowed  # as by the user's own `types.py`
    return package in {"zrun", "__main__", "__mp_main__"} or package.startswith("_sysconfigdata")


def _digest(value: object) -> str:
    return hashlib.blake2b(ascii(value).encode(), digest_size=8).hexdigest()


def is_importing() -> bool:
    """For a finder: whether the module is about to be loaded, rather than looked up by `importlib.util.find_spec`."""
    frame: FrameType | None = sys._getframe()  # noqa: SLF001 - a finder gets no other hint
    # Both ways pass through importlib's `_find_spec`. Its caller tells them apart.
    while frame is not None and (frame.f_code.co_name != "_find_spec" or "_bootstrap" not in frame.f_code.co_filename):
        frame = frame.f_back
    return frame is not None and frame.f_back is not None and frame.f_back.f_code.co_name == "_find_and_load_unlocked"


class _SeenImport(NamedTuple):
    outermost: Import
    nested: list[str]
    """The modules that it has imported in turn."""
    executed: list[Executed]
    """The user's code that has run since the previous outermost import."""
    path: Sequence[str] | None
    """Where the module was looked for."""


class ImportRecorder:
    """Records the script's imports until its first step. Create it right before the script.

    It stands first in sys.meta_path, so Python asks it about every module, and it never finds one. `poll` writes what
    it has seen.
    """

    def __init__(self, rank: RankContext, path: Path) -> None:
        self._rank = rank
        self._path = path
        self._state = ProcessState(own_modules.script_dir())
        self._own_code = OwnCodeTracker()
        self._imports: list[_SeenImport] = []
        self._zrun_modules = [name for name in sys.modules.copy() if name.startswith("zrun.")]
        self._written_count = 0
        self._written_at = time.monotonic()
        self._done = False
        self._writing = threading.Lock()
        self._record = Guard("import tracking", rank.warn).wrap(self._record_import)
        sys.meta_path.insert(0, self)
        rank.join_listeners.append(self._follow_join)

    def _follow_join(self) -> None:
        self._path = Path(env.get(env.ATTEMPT_DIR)).with_name(self._path.name)
        self._written_count = 0

    def find_spec(self, name: str, path: Sequence[str] | None, _target: object = None) -> None:
        if not self._done:
            self._record(name, path)

    def _record_import(self, name: str, path: Sequence[str] | None) -> None:
        """File a module as zrun's own, as nested in the library import that is running, or as a new outermost one."""
        if name.startswith("zrun."):
            self._zrun_modules.append(name)
            return
        if is_standard(name):
            return

        if self._imports:
            latest = self._imports[-1]
            if _is_running(latest.outermost.module):
                latest.nested.append(name)
                return
            if latest.outermost.module == name:  # finders ask each other, so one import may arrive twice
                return
        if is_importing():
            with contextlib.suppress(FileNotFoundError):  # the working directory was removed
                # No standby repeats an import of the user's, and a project may have thousands.
                is_users = own_modules.is_user_package(name.partition(".")[0]) if path else users_file(name, path)
                outermost = Import(name, "", "", {}) if is_users else self._state.describe_before_import(name)
                self._imports.append(_SeenImport(outermost, [], self._own_code.advance(name, path), path))

    def poll(self, at_boundary: bool) -> None:
        """Write the record if it has grown, and for the last time once a step has completed.

        The watcher thread calls this, and so does the training thread, `at_boundary` of a step or phase. The training
        thread writes before the step becomes visible to the agent.
        """
        heartbeat = self._rank.heartbeat
        if self._done or heartbeat is None or not self._writing.acquire(blocking=False):
            return
        try:
            self._done = at_boundary and heartbeat.completed_step() > 0
            due = at_boundary or time.monotonic() > self._written_at + _WRITE_EVERY_S
            if self._done or (due and len(self._imports) > self._written_count):
                self._written_count = len(self._imports)
                self._written_at = time.monotonic()
                with contextlib.suppress(OSError):  # a full disk: standbys then preload less
                    self._write()
        finally:
            self._writing.release()

    def _write(self) -> None:
        """Replace the file without an fsync, which would stall the thread."""
        imports = []
        executed = []
        latest: dict[str, Executed] = {}
        for outermost, nested, files, path in self._imports[:]:
            latest |= {code.file: code for code in files}
            # A standby must get no secret, and must not import a library that in turn imports the user's code. The
            # record ends before such an import, so the restarted script does that one and all later ones itself.
            has_secret = without_secrets(outermost.variables) != outermost.variables
            if has_secret or any(map(own_modules.is_user_module, nested[:])):
                break
            # The user's own module is merely skipped. The libraries that it imports count as outermost ones.
            is_users = own_modules.is_user_module(outermost.module) or own_modules.is_user_package(outermost.package)
            has_failed = outermost.module not in sys.modules
            if not is_users and not (has_failed and users_file(outermost.module, path)):
                imports.append(outermost)
                executed.append([*latest.values()])
                latest = {}

        final_variables = without_secrets(self._state.variables()) if self._done else None
        record = ImportRecord(imports, [*self._zrun_modules], final_variables, executed)
        atomic_files.write_bytes(self._path, json.dumps(stamp(asdict(record))).encode(), durable=False)


def _is_running(name: str) -> bool:
    """Whether this is an installed module whose import is in progress."""
    module = sys.modules.get(name)
    # An ordinary attribute access could make a lazy module load itself.
    spec = object.__getattribute__(module, "__dict__").get("__spec__") if own_modules.file_of(name) else None
    return bool(getattr(spec, "_initializing", False)) and not own_modules.is_user_module(name)


def without_secrets(variables: Variables) -> Variables:
    """Leave out the variables that hold a declared secret, or look as if they held another."""
    declared = Redactor(declared_secrets().values())
    return {
        name: value
        for name, value in variables.items()
        if not (_SECRET.search(name) or _URL_WITH_LOGIN.search(value or "") or declared.finds_secret_in(value or ""))
    }
