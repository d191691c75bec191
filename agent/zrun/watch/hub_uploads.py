"""Keeps zrun's files out of the folders that huggingface_hub uploads, which would publish a run's token and logs.

The Hub ignores a `.gitignore` in a subfolder, so each hook leaves the files out where the library lists a folder. They
are then neither read nor hashed, which could fail while zrun replaces them. Trainer, `push_to_hub` and the `hf` command
all come through here.

These hooks need no rank. So they also work in the script's forks, and in any Python program below a command.
"""

import glob
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from zrun.core.guard import Guard
from zrun.core.hooks import patches
from zrun.core.hooks.table import FEATURES
from zrun.core.own_files import find_own_paths
from zrun.watch.process.import_hooks import when_imported

_Patterns = list[str] | str | None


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


_HOOKS: Final[dict[str, dict[str, Callable[..., Any]]]] = {
    "hub-uploads": {
        "HfApi._prepare_upload_folder_additions": _prepare_additions,
        "upload_large_folder_internal": _upload_large_folder,
    },
    "hub-scheduler": {"CommitScheduler.push_to_hub": _push_scheduled},
    "hub-buckets": {"_list_local_files": _list_for_bucket},
}
"""For each feature, its targets and their hooks."""
