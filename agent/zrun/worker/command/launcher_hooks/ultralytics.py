"""Lets the launch that Ultralytics makes for several devices continue its run when the command is given again.

The library chooses an output folder and deletes it, writes a temporary script with a random name, and passes that to
torchrun. Afterwards it loads the results from that folder. These hooks run in the process that does so:

- They give the script a key, which stands for it in the launch's identity. The usual rules then choose the run, and its
  ranks resume in the folder that they had (integrations/ultralytics).
- With `exist_ok`, that is the folder to be deleted, so they keep it.
- They point the trainer at the folder in which the ranks have trained.
"""

import weakref
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.core.ipc.command_folder import CommandContext, CommandFolder
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.formats.script_saves.ultralytics_calls import describe_call, read_calls
from zrun.worker.command.earlier_launches import would_resume


@dataclass(frozen=True, slots=True)
class _Request:
    """What a trainer was created with."""

    key: str
    results: dict[Path, bytes]
    """The folders of its unfinished launches, each with its `results.csv`, which the trainer goes on to delete."""


def hook(hooks: Patches) -> None:
    folder = CommandFolder.from_env()
    if folder is None:
        return
    fields = folder.context().fields
    if fields.get("observe") or fields.get("checkpoint", {}).get("resume") == "never":
        return
    launches = _Launches(folder)
    hooks.observe("BaseTrainer.check_resume", launches.note_request)
    hooks.around("generate_ddp_command", launches.generate, optional=True)
    hooks.observe("ddp_cleanup", launches.adopt_folder)


class _Launches:
    def __init__(self, folder: CommandFolder) -> None:
        self._folder = folder
        self._requests: weakref.WeakKeyDictionary[Any, _Request] = weakref.WeakKeyDictionary()

    def note_request(self, trainer: Any, /, *_args: Any, **_kwargs: Any) -> None:
        """Call before the library has resolved the arguments, and has given the folder's name a number."""
        key = describe_call(type(trainer), vars(trainer.args))
        may_reuse_folder = trainer.args.exist_ok or getattr(trainer.args, "save_dir", None)
        outputs = _find_unfinished_outputs(self._folder.context(), key) if may_reuse_folder else []
        self._requests[trainer] = _Request(key, {output: _read_results(output) for output in outputs})

    def generate(self, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        request = self._requests.get(trainer)
        if request is None:
            return original(trainer, *args, **kwargs)

        results = request.results.get(trainer.save_dir)
        if results and not reads.exists(trainer.csv):
            trainer.csv.write_bytes(results)
        resume = trainer.resume
        trainer.resume = resume or results is not None  # the library then keeps the folder
        try:
            command, script = original(trainer, *args, **kwargs)
        finally:
            trainer.resume = resume
        self._folder.note_generated_script(str(script), request.key)
        return command, script

    def adopt_folder(self, trainer: Any, /, *_args: Any, **_kwargs: Any) -> None:
        """Call after the launch, which may have resumed a run, or may have been passed over."""
        request = self._requests.get(trainer)
        if request is None:
            return
        # Each launch notes the path of its record, which lies in its run.
        runs = (RunFolder(Path(record).parent) for record in reversed(self._folder.notes("records")))
        call = next((call for run in runs for call in read_calls(run, request.key)), None)
        if call is None or call.folder == trainer.save_dir:
            return
        for name in ("wdir", "last", "best", "csv"):
            setattr(trainer, name, call.folder / getattr(trainer, name).relative_to(trainer.save_dir))
        trainer.save_dir = call.folder
        trainer.args.save_dir = str(call.folder)
        trainer.args.name = call.folder.name


def _find_unfinished_outputs(context: CommandContext, key: str) -> list[Path]:
    """Return the folders in which the runs that this command may continue have saved this training."""
    if "fresh" in context.options:
        return []
    runs = map(RunFolder, {record.parent for record in reads.glob(Path(context.runs), "*/launch-*.json")})
    return [
        call.folder for run in runs if would_resume(context, run) for call in read_calls(run, key) if call.has_saved
    ]


def _read_results(output: Path) -> bytes:
    try:
        return (output / "results.csv").read_bytes()
    except FileNotFoundError:
        return b""
