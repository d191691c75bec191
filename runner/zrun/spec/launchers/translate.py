"""Reduces a command as people have it to the script, module or program that each rank runs.

A command may have several layers, as in `X=1 uv run torchrun train.py`. `_remove_launcher` takes them off the front one
at a time, and each becomes fields of the job. `_resolve_program` then decides how the ranks run what is left.
"""

import os
import re
import shutil
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.interpreters import default_python, is_installed_apart, training_folders
from zrun.spec.launchers import accelerate, deepspeed, python, torchrun, wrappers
from zrun.spec.launchers.translation import Translation
from zrun.spec.syntax.problem import Wrong, quoted

_PYTHON: Final = re.compile(r"(?:python|pypy)[0-9.]*")
_ASSIGNMENT: Final = re.compile(r"([A-Za-z_]\w*)=(.*)", re.DOTALL | re.ASCII)
_SHELLS: Final = ("bash", "sh", "zsh", "dash", "fish")
_SHEBANG: Final = re.compile(
    r"#!(?:/bin/sh\n'''exec' \"?"  # the form that installers write if the interpreter's path is too long
    r"| *"  # or `#!/usr/bin/python3`
    r"| *\S*/env +)"  # or `#!/usr/bin/env python3`
    r"((?:/[^\s\"]*/)?python[0-9.]*)[\s\"]"  # group 1 is the interpreter
)
_NESTED_LAUNCHER: Final = re.compile(
    r"(?:^\s*|[;&|(/]\s*"  # at the start of the line, or after an operator or a folder
    r"|\b(?:exec|time|nohup|then|do|run) +"  # or after a word that a command follows
    r"|=\S* +|=[\"']|-m +)"  # or after `X=1 `, `CMD="` or `-m `
    r"(torchrun|deepspeed|accelerate launch|torch\.distributed\.(?:run|launch))\s"
)
"""Finds a launcher in a line of shell script, at a place where a command can begin."""
LAUNCHERS: Final = frozenset({"torchrun", "zrun", "deepspeed", "accelerate", "accelerate-launch"})
_LAUNCHER_MODULES: Final = frozenset(
    {"torch.distributed.run", "torch.distributed.launch", "deepspeed.launcher.runner", "accelerate.commands.launch"}
)
_MAX_LAYERS: Final = 200


def translate(translation: Translation) -> None:
    """Translate `translation.run` in place. Raises Wrong for an option that would otherwise be lost."""
    try:
        for _ in range(_MAX_LAYERS):
            if not _remove_launcher(translation):
                break
        if not translation.run[0].startswith("-"):  # `-m module` needs no decision
            _resolve_program(translation)
        if translation.once_per_node:
            _run_once_per_node(translation, "once_per_node")
    except (OSError, ValueError) as error:
        raise Wrong(str(error)) from error


def translates_to_installed_program(scratch: Translation) -> bool:
    """Whether a command comes down to an installed program, without a launcher in front. Raises Wrong.

    `.venv/bin/my-trainer fit` does, unlike `train.py`, `bash train.sh` and `torchrun train.py`.
    This translates `scratch` in place, so the caller must not use it for the job.
    """
    scratch.once_per_node = True
    translate(scratch)
    is_script = scratch.run[0] == "-m" or scratch.run[0].endswith((".py", ".sh"))
    is_installed = Path(scratch.run[0]).parent.name == "bin" and Path(scratch.run[0]).name not in _SHELLS
    return is_installed and not (is_script or scratch.names_launcher)


def _remove_launcher(translation: Translation) -> bool:
    """Remove the command's first layer, and return whether there was one."""
    first, *rest = translation.run
    if (assignment := _ASSIGNMENT.fullmatch(first)) and rest:
        name, value = assignment.groups()
        if name in ("MASTER_ADDR", "MASTER_PORT"):
            translation.note_ignored_option(name, "zrun sets it for each attempt")
        else:
            translation.set(f"env.{name}", value, f"{name}=")
            translation.environment = {**translation.environment, name: value}
        translation.run = rest
        return True

    folder, _, name = first.rpartition("/")
    # A command that runs once per node keeps its launcher, which zrun takes over when the command reaches it.
    is_launcher = name in LAUNCHERS or (first == "-m" and bool(rest) and rest[0] in _LAUNCHER_MODULES)
    if translation.once_per_node and is_launcher:
        translation.names_launcher = True
        return False
    # `.venv/bin/torchrun` would start the ranks with the Python beside it.
    if name in ("torchrun", "deepspeed", "accelerate") and folder and _is_file(translation.workdir / folder / "python"):
        translation.set("python", f"{folder}/python")
        translation.python = translation.python or str(translation.workdir / folder / "python")

    match [name, *rest]:
        case ["torchrun" | "zrun", *words] | ["-m", "torch.distributed.run", *words]:
            torchrun.translate(translation, words)
        case ["-m", "torch.distributed.launch", *words]:
            torchrun.translate(translation, words, legacy=True)
        case ["deepspeed", *words] | ["-m", "deepspeed.launcher.runner", *words]:
            deepspeed.translate(translation, words)
        case ["accelerate", "launch", *words] | ["accelerate-launch", *words]:
            accelerate.translate(translation, words)
        case ["-m", "accelerate.commands.launch", *words]:
            accelerate.translate(translation, words)
        case ["composer", *_] if not translation.once_per_node:
            raise Wrong(f"run starts {quoted(first)}, which starts the workers itself", "set `once_per_node: true`")
        case ["cd", _, "&&", _, *_]:
            wrappers.change_directory(translation)
        case [tool, "run", *_] if tool in wrappers.TOOLS:
            wrappers.translate(translation)
        case ["uv", *_]:
            wrappers.refuse_options_before_run(translation)
            return False
        case ["env" | "exec" | "nohup", program, *_] if not program.startswith("-"):
            translation.run = rest
        case _ if _PYTHON.fullmatch(name):
            python.translate(translation)
        case _:
            return False
    return True


def _resolve_program(translation: Translation) -> None:
    """Decide between running a Python script inside the rank, which gives full monitoring, and `launcher: exec`.

    `translation.is_executable` says that the command's first word is meant as a program, as after `--no-python`.
    """
    first = translation.run[0]
    file = translation.workdir / first
    if first.endswith(".py") and not translation.is_executable and _is_file(file):
        return  # the ordinary case, which runs inside the rank

    installed = None if "/" in first or _is_file(file) else _find_installed(first, translation)
    head = translation.read_head(installed or file)
    if shebang := _SHEBANG.match(head):
        _resolve_python_program(translation, installed, interpreter=shebang[1])
    else:
        _resolve_other_program(translation, installed, head)


def _resolve_python_program(translation: Translation, installed: Path | None, interpreter: str) -> None:
    """Have a file with a Python shebang run inside the rank. `installed` is its path, if it was found by its name."""
    if installed:
        translation.run[0] = str(installed)

    # If pipx or `uv tool` has installed zrun apart from the user's packages, zrun's own Python lacks them. It is then
    # no substitute for the Python that the user's shell would run.
    needs_users_python = translation.uses_shell_path and is_installed_apart()
    # A file that is run as a program, such as one that pip has installed, gets the Python that it asks for.
    obeys_shebang = installed or translation.is_executable or needs_users_python
    # The folder is "." for a bare `python3`. Neither that nor the Python of zrun's environment needs a setting.
    names_other_python = str(Path(interpreter).parent) not in (".", *training_folders())
    if obeys_shebang and names_other_python:
        translation.set("python", interpreter)  # only a default, so a `python` in front of the file wins


def _resolve_other_program(translation: Translation, installed: Path | None, head: str) -> None:
    """Set `launcher: exec` for a shell, a shell script or a binary. `head` is the start of its file."""
    first = translation.run[0]
    is_shell = Path(first).name in _SHELLS
    # A wrapper such as `uv run` has become the job's `setup`, which may put the program on PATH only later.
    may_be_installed = installed is not None or "setup" in translation.settings
    if translation.once_per_node and may_be_installed:
        translation.is_executable = True  # once per node, even an unknown launcher is safe to run
    if installed and not (is_shell or translation.is_executable):
        # It may be an unknown launcher, which must not run once per rank. So the user has to set `launcher: exec`.
        return

    is_script_or_binary = first.endswith(".sh") or re.match(r"#!.*sh\b|\x7fELF", head)
    if translation.is_executable or is_shell or is_script_or_binary:
        translation.set("launcher", "exec", quoted(first))
        _check_nested_launcher(translation, _script_of_shell(translation) if is_shell else head)


def _script_of_shell(translation: Translation) -> str:
    """Return the text that a shell will run. Its first argument is a script's file or, after -c, the script itself."""
    argument = next((word for word in translation.run[1:] if not word.startswith("-")), "")
    return translation.read_head(argument) or argument


def _check_nested_launcher(translation: Translation, script: str) -> None:
    """If the text `script` calls a launcher, make the job run once per node, because it starts its own ranks."""
    for line in script.splitlines():
        # Skip binary data and comments. The added space lets a launcher's name match at the end of a line.
        if "\0" not in line and (match := _NESTED_LAUNCHER.search(line[:1000].partition("#")[0] + " ")):
            translation.names_launcher = True
            _run_once_per_node(translation, f"a shell script that calls {match[1]}")
            return


def _run_once_per_node(translation: Translation, origin: str) -> None:
    if "nproc_per_node" in translation.settings and translation.settings["nproc_per_node"].value != "1":
        raise Wrong(f"{origin} cannot run once per rank", "leave out the number of ranks")
    translation.set("nproc_per_node", "1", origin)
    translation.set("once_per_node", "true", origin)


def _find_installed(name: str, translation: Translation) -> Path | None:
    """Return the path of the installed program `name`, or None. Normally, the one beside the job's Python wins."""
    has_python_path = "/" in translation.python
    interpreter = translation.python if has_python_path else default_python()
    search_path = translation.environment.get("PATH") or env.get("PATH")
    program = shutil.which(name, path=os.pathsep.join([str(Path(interpreter).parent), search_path]))

    # PATH wins if the command must act as in the user's shell, or if neither the job nor zrun's own installation
    # tells where the user's environment is.
    if translation.uses_shell_path or (is_installed_apart() and not has_python_path):
        on_path = shutil.which(name, path=search_path)
        if on_path and Path(on_path).parent.name != "shims":  # such a folder, as of pyenv, holds only wrappers
            program = on_path
    return Path(program).absolute() if program else None


def _is_file(path: Path) -> bool:
    return os.path.isfile(path)  # noqa: PTH113 - Path.is_file raises for long names and forbidden directories
