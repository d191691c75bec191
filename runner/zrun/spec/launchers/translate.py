"""Reduces a command as people have it to the script, module or program that each rank runs."""

import os
import re
import shutil
import sys
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.spec.launchers import accelerate, deepspeed, python, torchrun, wrappers
from zrun.spec.launchers.translation import Translation
from zrun.spec.problem import Wrong, quoted

_PYTHON: Final = re.compile(r"(?:python|pypy)[0-9.]*")
_ASSIGNMENT: Final = re.compile(r"([A-Za-z_]\w*)=(.*)", re.DOTALL | re.ASCII)
_SHELLS: Final = ("bash", "sh", "zsh", "dash", "fish")
_SHEBANG: Final = re.compile(r"#!(?:/bin/sh\n'''exec' \"?| *| *\S*/env +)((?:/[^\s\"]*/)?python[0-9.]*)[\s\"]")
"""The first form is what installers write if the interpreter's path is too long for a shebang."""
_NESTED_LAUNCHER: Final = re.compile(
    r"(?:^\s*|[;&|(/]\s*|\b(?:exec|time|nohup|then|do|run) +|=\S* +|=[\"']|-m +)"
    r"(torchrun|deepspeed|accelerate launch|torch\.distributed\.(?:run|launch))\s"
)
_MAX_LAYERS: Final = 200


def translate(result: Translation) -> None:
    """Translate `result.run` in place. Raises Wrong for an option that would otherwise be lost."""
    try:
        for _ in range(_MAX_LAYERS):
            if not _remove_launcher(result):
                break
        if not result.run[0].startswith("-"):
            _resolve_program(result)
    except (OSError, ValueError) as error:
        raise Wrong(str(error)) from error


def _remove_launcher(result: Translation) -> bool:
    first, *rest = result.run
    if (assignment := _ASSIGNMENT.fullmatch(first)) and rest:
        name, value = assignment.groups()
        if name in ("MASTER_ADDR", "MASTER_PORT"):
            result.ignore(name, "zrun sets it for each attempt")
        else:
            result.set(f"env.{name}", value, f"{name}=")
            result.environment = {**result.environment, name: value}
        result.run = rest
        return True
    folder, _, name = first.rpartition("/")
    if name in ("torchrun", "deepspeed", "accelerate") and folder and _is_file(result.workdir / folder / "python"):
        result.set("python", f"{folder}/python")
        result.python = result.python or str(result.workdir / folder / "python")
    match [name, *rest]:
        case ["torchrun" | "zrun", *words] | ["-m", "torch.distributed.run", *words]:
            torchrun.translate(result, words)
        case ["-m", "torch.distributed.launch", *words]:
            torchrun.translate(result, words, legacy=True)
        case ["deepspeed", *words] | ["-m", "deepspeed.launcher.runner", *words]:
            deepspeed.translate(result, words)
        case ["accelerate", "launch", *words] | ["accelerate-launch", *words]:
            accelerate.translate(result, words)
        case ["-m", "accelerate.commands.launch", *words]:
            accelerate.translate(result, words)
        case ["cd", _, "&&", _, *_]:
            wrappers.change_directory(result)
        case [tool, "run", *_] if tool in wrappers.TOOLS:
            wrappers.translate(result)
        case ["env" | "exec" | "nohup", program, *_] if not program.startswith("-"):
            result.run = rest
        case _ if _PYTHON.fullmatch(name):
            python.translate(result)
        case _:
            return False
    return True


def _resolve_program(result: Translation) -> None:
    """Decide between running a Python script inside the rank, which gives full monitoring, and `launcher: exec`."""
    first = result.run[0]
    if first.endswith(".py") and not result.execute and _is_file(result.workdir / first):
        return
    file = result.workdir / first
    installed = None if "/" in first or _is_file(file) else _find_installed(first, result)
    head = result.read_head(installed or file)
    if shebang := _SHEBANG.match(head):
        if installed:
            result.run[0] = str(installed)
        if (installed or result.execute) and Path(shebang[1]).parent not in (Path(), Path(sys.executable).parent):
            result.set("python", shebang[1])
        return
    shell = Path(first).name in _SHELLS
    if installed and not (shell or result.execute):
        return  # perhaps a launcher that must not run once per rank, so it takes an explicit `launcher: exec`
    if result.execute or shell or first.endswith(".sh") or re.match(r"#!.*sh\b|\x7fELF", head):
        result.set("launcher", "exec", quoted(first))
        script = next((word for word in result.run[1:] if not word.startswith("-")), "")
        _check_nested_launcher(result, (result.read_head(script) or script) if shell else head)


def _check_nested_launcher(result: Translation, script: str) -> None:
    """A script that starts its own ranks must run once, not once per rank."""
    for line in script.splitlines():
        if "\0" not in line and (found := _NESTED_LAUNCHER.search(line[:1000].partition("#")[0] + " ")):
            origin = f"a shell script that calls {found[1]}"
            for path in ("nproc_per_node", "nodes"):
                if path in result.settings and result.settings[path].value != "1":
                    raise Wrong(f"{origin} cannot run once per rank", "give zrun that command instead")
                result.set(path, "1", origin)
            result.notices.append(f"{origin} runs once; to have each rank watched, give zrun that command instead")
            return


def _find_installed(name: str, result: Translation) -> Path | None:
    """Look beside the job's interpreter first, because PATH may only have a wrapper such as pyenv's."""
    interpreter = result.python if "/" in result.python else sys.executable
    folders = [str(Path(interpreter).parent), result.environment.get("PATH") or env.get("PATH")]
    found = shutil.which(name, path=os.pathsep.join(folders))
    return Path(found).absolute() if found else None


def _is_file(path: Path) -> bool:
    return os.path.isfile(path)  # noqa: PTH113 - Path.is_file raises for long names and forbidden directories
