"""Keeps zrun's files out of the folders that huggingface_hub uploads, which would publish a run's token and logs.

The Hub ignores a `.gitignore` in a subfolder, so each hook leaves the files out where the library lists a folder. They
are then neither read nor hashed, which could fail while zrun replaces them. Trainer, `push_to_hub` and the `hf` command
all come through here.

These hooks need no rank. So they also work in the script's forks, and in any Python program below a command or a
rank (worker/child_uploads.py).
"""

import glob
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from functools import partial
from itertools import takewhile
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from zrun.core.guard import Guard
from zrun.core.hooks import patches
from zrun.core.hooks.table import FEATURES
from zrun.core.own_files import find_own_paths, is_own_below
from zrun.watch.process.import_hooks import when_imported

_Patterns = list[str] | str | None
_put_sources: Final[ContextVar[tuple[Path, ...]]] = ContextVar("put_sources", default=())
"""What the current call of `HfFileSystem.put` names, each up to its first wildcard."""


def watch() -> None:
    """Install each feature once its module has been imported. A second call changes nothing."""
    for name in _HOOKS:
        guard = Guard.with_error_handler(partial(patches.switch_off_after, name))
        when_imported(FEATURES[name].modules[0], guard.wrap(partial(_install, name)))


def _install(name: str, module: ModuleType) -> None:
    if patches.is_on(name) and (hooks := patches.acquire(name, module)):
        for target, hook in _HOOKS[name].items():
            hooks.around(target, hook, optional=True)


def _with_own_files(patterns: _Patterns, folder: str | Path) -> list[str]:
    """Return the script's `ignore_patterns`, and more for zrun's files in the folder. `*` also matches slashes."""
    extended = [patterns] if isinstance(patterns, str) else list(patterns or ())
    top = Path(folder).expanduser().resolve()
    for path in find_own_paths(top):
        name = glob.escape(path.relative_to(top).as_posix())
        extended.append(f"{name}/*" if path.is_dir() else name)
    return extended


def _prepare_additions(
    original: Callable[..., Any],
    /,
    api: object,
    folder_path: str | Path,
    path_in_repo: str,
    allow_patterns: _Patterns = None,
    ignore_patterns: _Patterns = None,
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Stand in for the listing of `upload_folder`, which itself is bound at import, and may defer its work."""
    ignore_patterns = _with_own_files(ignore_patterns, folder_path)
    return original(api, folder_path, path_in_repo, allow_patterns, ignore_patterns, *args, **kwargs)


def _upload_large_folder(
    original: Callable[..., Any], /, api: object, repo_id: str, folder_path: str | Path, **kwargs: Any
) -> Any:
    kwargs["ignore_patterns"] = _with_own_files(kwargs.get("ignore_patterns"), folder_path)
    return original(api, repo_id, folder_path, **kwargs)


def _push_scheduled(original: Callable[..., Any], /, scheduler: Any) -> Any:
    """Search at every push, because further runs may have begun. The patterns stay, for a push on another thread."""
    patterns = _with_own_files(scheduler.ignore_patterns, scheduler.folder_path)
    scheduler.ignore_patterns = list(dict.fromkeys(patterns))
    return original(scheduler)


def _list_for_bucket(original: Callable[..., Any], /, local_path: str) -> Iterator[tuple[Any, ...]]:
    """Filter the entries, each of which begins with a relative path. A download then does not delete the runs."""
    top = Path(local_path).absolute()
    prefixes = tuple(f"{path.relative_to(top).as_posix()}/" for path in find_own_paths(top))
    return (entry for entry in original(local_path) if not f"{entry[0]}/".startswith(prefixes))


def _put(original: Callable[..., Any], /, file_system: object, lpath: Any, *args: Any, **kwargs: Any) -> Any:
    """Note the sources. `put` expands them, and calls `put_file` for each file and folder."""
    sources = lpath if isinstance(lpath, list | tuple | set) else [lpath]
    token = _put_sources.set(tuple(map(_before_wildcard, sources)))
    try:
        return original(file_system, lpath, *args, **kwargs)
    finally:
        _put_sources.reset(token)


def _before_wildcard(pattern: str | Path) -> Path:
    return Path(*takewhile(lambda part: not glob.has_magic(part), Path(pattern).expanduser().parts)).absolute()


def _put_file(original: Callable[..., Any], /, file_system: object, lpath: Any, *args: Any, **kwargs: Any) -> Any:
    """Skip a file of zrun's, unless the script has named it, or the run directory that it is in."""
    path = Path(lpath).absolute()
    sources = _put_sources.get()
    nearest_source = next((folder for folder in (path, *path.parents) if folder in sources), path)
    return None if is_own_below(nearest_source, path) else original(file_system, lpath, *args, **kwargs)


_HOOKS: Final[dict[str, dict[str, Callable[..., Any]]]] = {
    "hub-uploads": {
        "HfApi._prepare_upload_folder_additions": _prepare_additions,
        "upload_large_folder_internal": _upload_large_folder,
    },
    "hub-scheduler": {"CommitScheduler.push_to_hub": _push_scheduled},
    "hub-buckets": {"_list_local_files": _list_for_bucket},
    "hub-file-system": {"HfFileSystem.put": _put, "HfFileSystem.put_file": _put_file},
}
"""For each feature, its targets and their hooks."""
