"""The names that scripts give their resume setting, and a guess at it for a script that does not use argparse.

The guess comes from the source of the files on the stack. It is only ever named to the user, and without a value: what
such a setting accepts is unknown, and a wrong value would end the job at its first restart.
"""

import re
import sys
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from zrun.core.host.procfs import read_or_empty

_PART: Final = "from|checkpoint|ckpt|path|file|dir|directory|folder|step|iter|iteration|epoch|training|last|latest"
"""The words that may follow the verb in a setting's name."""

# The three kinds of names, from the most certain to the least. recognition.py matches argparse's options against them.
USUAL: Final = re.compile(rf"(auto_?)?resume(_({_PART}))*|(checkpoint|ckpt)_resume|continue_training")
"""Matches names such as `resume`, `auto_resume` and `resume_from_checkpoint`."""
RARER: Final = re.compile(
    rf"((from|do|is|if|use|enable|should|train|training)_)?resume(_({_PART}|train|run|model|state))*"
    rf"|continue(_({_PART}|train))+"
)
"""Also matches names such as `do_resume`, `resume_model` and `continue_from`."""
VAGUE: Final = re.compile(rf"(restore|load)(_({_PART}))*|(from_)?(checkpoint|ckpt)(_(path|file))?|continue|c|r")
"""Matches names such as `load_path` and `ckpt`, which may as well mean the initial weights or the place to save to."""
LOADING: Final = re.compile(r"(?!.*(save|out))(.*_)?(load|restore|weights|checkpoint|ckpt|init_from)(_.*)?")
"""Matches names such as `load_weights` and `init_from`. Such an option is only named to the user, as a guess."""

_MENTIONS: Final = (
    re.compile(r"""["']--([\w-]+)["']"""),  # "--resume", as click and typer declare it
    re.compile(r"\b(?:args|cfg|conf|config|opt|opts|flags|FLAGS|hparams)\.((?:\w+\.)*\w+)"),  # cfg.train.resume
    re.compile(r"""\b(?:args|cfg|conf|config)(?:\[|\.get\()["'](\w+)["']"""),  # cfg["resume"] or cfg.get("resume")
)
"""The ways in which source code mentions a setting. Each captures its name."""
_NOT_THE_SCRIPT: Final = {"zrun", "torch", *sys.stdlib_module_names}


def guess_setting() -> str:
    """Return the name of the setting by which the script seems to resume, or "" if it shows none."""
    names = list(_names_in_use())
    # Prefer a usual name, then a rarer one, and last the name that Lightning uses.
    likely = (name for pattern in (USUAL, RARER) for name in names if pattern.fullmatch(_last_part(name)))
    return next(likely, "ckpt_path" if "ckpt_path" in names else "")


def _last_part(name: str) -> str:
    """Return a name in the form that the patterns expect: `train.resume-from` becomes `resume_from`."""
    return name.rpartition(".")[2].replace("-", "_")


def _names_in_use() -> Iterator[str]:
    """Yield the settings that the files on this thread's stack mention, and the parameters of its functions."""
    # Leave out this function's own frame. It would form a reference cycle with `stack`, which would keep the script's
    # variables alive after their function has returned.
    stack = [frame for frame, _ in traceback.walk_stack(sys._getframe(1))]  # noqa: SLF001 - documented
    codes = [
        frame.f_code
        for frame in reversed(stack)
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in _NOT_THE_SCRIPT
    ]
    for file in dict.fromkeys(code.co_filename for code in codes):
        source = read_or_empty(Path(file))
        for mention in _MENTIONS:
            yield from mention.findall(source)
    # The libraries fire and jsonargparse turn a function's parameters into options.
    for code in codes:
        yield from code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
