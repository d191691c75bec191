"""Tells the user when a resume undoes a change of the script's settings.

Say that the user edits `noise = 0.0` to `noise = 0.5` between two attempts. The resume gives all variables their saved
values, and so *overrides* the new one. A value is named by its *path*, such as `main.config[epochs]`.
"""

import re
from collections.abc import Sequence
from typing import Final

from zrun.capture.refusal import RefusalError
from zrun.capture.script.frames import Scope
from zrun.capture.script.nest import Nest
from zrun.capture.variables.graph import Node
from zrun.capture.variables.views.view import Kind
from zrun.core.strings.formatting import format_list
from zrun.restart.inputs.edits import was_edited
from zrun.watch.rank.context import RankContext

_SETTINGS_CLASSES: Final = ("Namespace", "Config", "Arguments", "Args", "Dataset")
_SETTINGS_NAMES: Final = re.compile(r"[._](args|cfg|conf|config|hparams|options|settings|defaults|data|dataset)[.\[]")
_HINT: Final = "To leave one to the script, name it in checkpoint.transient"


def settings_among(overridden: Sequence[tuple[Node, str]], scopes: list[Scope]) -> list[str]:
    """Return the paths of those overridden values that look like settings.

    For `main.config[epochs]`, `overridden` has the saved description of `main.config`, its *holder*, and that path.
    `scopes` has the variables of each function or module, such as `main`.
    """
    # A variable that a training loop assigns is state, and is expected to differ from its value after the set-up.
    assigned_by_loops = {f"{scope.name}.{name}" for scope in scopes for name in scope.loop_assigned_names}
    return [path for holder, path in overridden if _is_setting(holder, path) and path not in assigned_by_loops]


def _is_setting(holder: Node, path: str) -> bool:
    """Return whether the value at `path` is a variable, or looks like a part of a configuration or of the data.

    Other values would cause false warnings. Say that the first step sets `model.is_initialized`. zrun first looks at
    the variables after that step, so it never sees training change the flag, and would blame the difference on an edit.
    """
    is_variable = holder["kind"] == Kind.SCOPE or _is_variable(path)
    holder_is_variable = _is_variable(holder["path"])
    # The "shape" of a saved object or dict is its class, as [module, name].
    name_of_class = holder["shape"][1] if holder["kind"] in {Kind.OBJECT, Kind.DICT} else ""
    is_in_settings = name_of_class.endswith(_SETTINGS_CLASSES) or (holder_is_variable and name_of_class == "dict")
    return is_variable or is_in_settings or bool(_SETTINGS_NAMES.search(path))


def _is_variable(path: str) -> bool:
    """Return whether the path is one like `main.lr`."""
    return path.count(".") == 1 and "[" not in path


def check_outermost_loop(nest: Nest, paths: list[str]) -> None:
    """Raise RefusalError if the outermost of the nested training loops has used one of these values already.

    In `for epoch in range(epochs)`, the range was built from the new value, so restoring `epochs` comes too late.
    """
    # A header is the `for ... in ...` line, and level 0 is the outermost loop. A `while` loop has none.
    if (header := nest.headers.get(0)) is None:
        return
    for path in paths:
        # The last part of the path: "epochs" for `main.config[epochs]`.
        name = path.replace("[", ".").rstrip("]").rpartition(".")[2]
        if name in header.variables or name in header.attributes:
            place = nest.levels[0].place
            # The refusal is not lasting: it rules out the existing saves, but zrun may save this loop again.
            raise RefusalError(f"the set-up has changed {path}, which the loop at {place} uses", lasting=False)


def warn(rank: RankContext, paths: list[str], edited_files: list[str]) -> None:
    """On rank 0, name the overridden settings, and the edited files whose changes the resume may undo."""
    if paths and rank.rank == 0:
        names = format_list(paths, 8)
        rank.warn(f"the resume gives {names} their saved values, and not those of the set-up. {_HINT}")
    # `sources` also notices the edit of a file of settings, such as config.yaml, but does not name it here.
    if (edited_files or was_edited()) and rank.rank == 0:
        files = format_list(edited_files, 3) if edited_files else "a file of settings"
        effect = "the resume gives all variables and optimizer settings their saved values"
        rank.warn(f"{files} was edited, but {effect}. {_HINT}")
