"""Records the inputs of a rank whose program is a *wrapper*, such as the shell of `--no-python bash job.sh`.

The rank has compared the record before it starts the wrapper, like any other. But the Python processes below are no
ranks, so they get the recorder through zrun's `sitecustomize` (core/command/injection.py).
"""

import json
import sys
from collections.abc import Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Final

from zrun.core import env
from zrun.core.command import injection
from zrun.core.guard import Guard
from zrun.core.hooks import dynamo, patches
from zrun.core.hooks.table import AFTER_STEP, FEATURES
from zrun.restart.inputs import hooks
from zrun.restart.inputs.recorder import InputRecorder, ProcessOrigin
from zrun.restart.inputs.selection import absolute
from zrun.restart.inputs.shell_scripts import find_shell_files
from zrun.watch.process import file_stream, own_modules
from zrun.watch.process.import_hooks import when_imported

if TYPE_CHECKING:
    from zrun.watch.rank.context import RankContext

_FEATURE: Final = "wrapped-files"


def record_scripts(command: Sequence[str]) -> None:
    """Call in the rank before it runs `command`, whose first word is the program's path."""
    if (listener := hooks.current_listener()) is None:
        return
    recorder = listener.recorder
    with file_stream.paused():
        recorder.selection.named |= {absolute(command[0])}
        files = find_shell_files(command, recorder.selection)
        for file in files.written:
            recorder.note_written(file, is_set_up=True)
        for file in files.scripts:
            recorder.note_read(file)


def pass_on(rank: "RankContext", *, takes_over_launches: bool) -> None:
    """Set the variables with which the Python processes below this rank record what they use."""
    if (parent := hooks.describe_for_child()) is None or not patches.is_on(_FEATURE):
        return
    if not takes_over_launches:  # which has set the paths already
        env.set_or_unset(injection.paths(env.snapshot(), rank.settings.disable_hooks) | {env.ONLY_INPUTS: "1"})
    env.put(env.INPUTS, json.dumps({"origin": asdict(parent.origin), "roots": parent.roots}))


def watch() -> None:
    """Begin to record in a Python process below a wrapper. `sitecustomize` calls this before the program runs."""
    has_script = sys.argv[0] not in ("", "-", "-c", "-m")
    fields = json.loads(env.get(env.INPUTS))
    arguments = sys.argv if has_script else ["-m", *sys.argv[1:]]
    selection = hooks.select_inputs(arguments, fields["roots"])
    recorder = InputRecorder(ProcessOrigin(**fields["origin"]), selection, is_below_wrapper=True)
    hooks.record_arguments(recorder, arguments)
    hooks.listen(recorder, reads_settings=patches.is_on("settings-files"))
    guard = Guard("the search for edited files", partial(patches.warn_once, _FEATURE))
    when_imported(FEATURES[_FEATURE].modules[0], guard.wrap(_count_steps))
    # torch imports its optimizers before its compiler, so their hooks are not yet hidden from that.
    when_imported("torch", guard.wrap(lambda _: dynamo.connect()))

    # zrun has imported standard modules, but the program's `import queue` must still find the user's file.
    sys.path.insert(0, str(Path(sys.argv[0]).resolve().parent) if has_script else absolute("."))
    try:
        own_modules.prefer_users_modules()
    finally:
        del sys.path[0]


def _count_steps(module: ModuleType) -> None:
    if step_hooks := patches.acquire(_FEATURE, module):
        step_hooks.on_step(AFTER_STEP, _after_step)
    if optimizer_hooks := patches.acquire("polled-files", module):
        hooks.count_optimizers(optimizer_hooks, None)


def _after_step(_optimizer: object) -> None:
    if hooks.steps.is_set_up():
        env.drop(env.INPUTS)  # a later child, such as each epoch's spawned worker, would take its data for settings
    hooks.steps.updates += 1
    hooks.finish_write_backs()
