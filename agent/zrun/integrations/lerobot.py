"""Gives a restart of `lerobot-train` the job's newest checkpoint, as a user would by hand.

LeRobot resumes with `--resume=true --config_path=CHECKPOINT/pretrained_model/train_config.json`. That file has all the
settings, including the output folder, which by default is named after the time of the first start.

The hook is in LeRobot's parser, because the training's own module may run as `__main__`. A script of the user's that
calls LeRobot is left alone: it may train several times, and zrun could not tell whose checkpoint it has.
"""

import shlex
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from zrun.core.hooks.patches import Patches
from zrun.core.storage import reads
from zrun.core.strings.formatting import format_list
from zrun.core.support import release_of
from zrun.formats.script_saves.saves import Save
from zrun.restart.script_saves import hooks
from zrun.restart.script_saves.handover import Handover, Option
from zrun.restart.script_saves.latest import Checkpoint
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

_COMMANDS: Final = ("lerobot-train", "lerobot_train.py")
_RESUME: Final = "--resume"
_CONFIG_PATH: Final = "--config_path"
_STARTING_POINTS: Final = ("--policy.path", "--reward_model.path", _CONFIG_PATH)
"""LeRobot prefers each of these to a checkpoint that follows it on the command line."""
_MODEL_FOLDER: Final = "pretrained_model"
_CONFIG_FILE: Final = "train_config.json"
_ADAPTER_FILE: Final = "adapter_model.safetensors"
_LINK: Final = "last"
"""LeRobot points this link at a checkpoint once it has written all the files."""
_NO_PEFT_RESUME: Final = (
    "LeRobot 0.4 resets a PEFT adapter when it resumes, so a restart will not be given a checkpoint. "
    "LeRobot 0.7 keeps the adapter"
)


def install(patches: Patches, rank: RankContext) -> None:
    patches.observe("parse_plugin_args", partial(_edit_command_line, rank))


def _edit_command_line(rank: RankContext, _suffix: str, words: list[str]) -> None:
    """Run before LeRobot looks at `words`, its copy of the command line. It later reads `sys.argv` too."""
    tracker = hooks.current()
    if tracker is None or Path(sys.argv[0]).name not in _COMMANDS or words != sys.argv[1:]:
        return
    training_of(rank).protection_reporter.is_library_loop = True
    handover = tracker.handover

    if rank.settings.restart_args:
        added_count = len(rank.settings.restart_args) if handover.passed_checkpoint is not None else 0
        typed = words[: len(words) - added_count]
        added = words[len(typed) :]
        if _CONFIG_PATH in map(_name_of, added):
            _replace_starting_points(rank, words, typed, added)
        return

    handover.is_option_known = True
    # The option lets a healthy job hear of this. `_choose_checkpoint` finds an adapter however it was asked for.
    if _resets_adapters() and any(word.startswith("--peft.") for word in words):
        if rank.rank == 0:
            rank.warn(_NO_PEFT_RESUME)
        return
    handover.option = Option(_RESUME, is_set=False)
    if rank.settings.resume == "never" or not tracker.resumption.awaits_read:
        return
    with tracker.paused():
        checkpoint = _choose_checkpoint(rank, handover)
        if checkpoint is None:
            return
        added = [f"{_RESUME}=true", f"{_CONFIG_PATH}={_config_of(checkpoint)}"]
        handover.trial.choose(1)
        handover.note_option_filled(shlex.join(added), checkpoint)
    _replace_starting_points(rank, words, _without(words, [_RESUME]), added)


def _resets_adapters() -> bool:
    return release_of(getattr(sys.modules.get("lerobot"), "__version__", "")) == (0, 4)


def _choose_checkpoint(rank: RankContext, handover: Handover) -> Checkpoint | None:
    if _is_last_save_cut_off(handover.earlier_saves):
        handover.set_aside_last_save(f"is not the target of LeRobot's link `{_LINK}`")

    checkpoint = handover.checkpoint_for_option()
    # If only some nodes can see the checkpoint, their ranks would resume while the others start over.
    if checkpoint is None or not handover.is_shared(checkpoint.attempt, Path(checkpoint.path)):
        return None
    if not reads.is_file(_config_of(checkpoint)):
        if rank.rank == 0:
            rank.warn(f"zrun cannot pass LeRobot its checkpoint, because {_config_of(checkpoint)} is missing")
        return None
    if _resets_adapters() and reads.is_file(_config_of(checkpoint).with_name(_ADAPTER_FILE)):
        if rank.rank == 0:
            rank.warn(_NO_PEFT_RESUME)
        return None
    return checkpoint


def _config_of(checkpoint: Checkpoint) -> Path:
    return Path(checkpoint.folder, _MODEL_FOLDER, _CONFIG_FILE)


def _is_last_save_cut_off(saves: Sequence[Save]) -> bool:
    """Ask LeRobot's link, because zrun cannot tell by itself which files a job's first checkpoint should have."""
    if not saves or saves[-1].finished:
        return False
    folder = next((file.parents[1] for file in saves[-1].state_files if file.parent.name == _MODEL_FOLDER), None)
    if folder is None:
        return False
    with suppress(FileNotFoundError):
        return folder.with_name(_LINK).readlink().name != folder.name
    # After a finished save, the link is missing only while LeRobot replaces it, or in a copy of the folder.
    return not any(save.finished for save in saves)


def _replace_starting_points(rank: RankContext, words: list[str], typed: list[str], added: list[str]) -> None:
    dropped = [name for name in _STARTING_POINTS if name in map(_name_of, typed)]
    words[:] = [*_without(typed, dropped), *added]
    sys.argv[1:] = words
    if dropped and rank.rank == 0:
        rank.say(f"leaving out the command's {format_list(dropped, 3)}, which LeRobot would prefer to the checkpoint")


def _without(words: Sequence[str], names: Sequence[str]) -> list[str]:
    """Return `words` without these options, each of which is written as `--name=value` or as `--name value`."""
    previous_words = ["", *words]
    return [
        word
        for previous, word in zip(previous_words, words, strict=False)
        if _name_of(word) not in names and (previous not in names or word.startswith("--"))
    ]


def _name_of(word: str) -> str:
    return word.partition("=")[0]
