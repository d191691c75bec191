"""Translates what only chooses where a command runs: a leading `cd DIR &&`, and `uv run`, `conda run` and the like.

Such a tool runs once per node, as the last setup command, and the ranks get the environment that it prepares.

For example, `cd exp && uv run train.py` becomes `workdir: exp`, `setup: zrun_enter uv run` and `run: train.py`.
"""

import shlex
from typing import Final

from zrun.spec.launchers.translation import Translation
from zrun.spec.syntax.problem import Wrong, quoted

ENTER: Final = "zrun_enter"
"""A shell function of the setup commands, which adopts the environment that a wrapper gives to its command."""

_CONDA: Final = "-n --name -p --prefix -r --root-prefix -e --env"
_UV: Final = """
--extra --no-extra --group --no-group --only-group --no-editable-package --env-file --package --python-platform --index
--default-index -i --index-url --extra-index-url -f --find-links --index-strategy --keyring-provider
--upgrade-group --resolution --prerelease --prerelease-package --fork-strategy --exclude-newer --exclude-newer-package
--no-sources-package --reinstall-package --link-mode -C --config-setting --config-settings-package --cache-dir
--no-build-isolation-package --no-build-package --no-binary-package --refresh-package -p --python --color
--allow-insecure-host --project --config-file -P --upgrade-package
"""
TOOLS: Final = {"uv": _UV, "poetry": "-P --project", "conda": _CONDA, "mamba": _CONDA, "micromamba": _CONDA}
"""Each tool's options that take a value."""
_TEMPORARY: Final = ("--with", "-w", "--with-editable", "--with-requirements", "--isolated", "--script", "-s")


class Refused(Wrong):
    """A job cannot run this form of a tool's command. The suggestion names a form that it can run."""


def change_directory(translation: Translation) -> None:
    """Turn a leading `cd DIR &&` into the job's workdir. Raises Wrong."""
    _, folder, _, *rest = translation.run
    # `cd -` depends on the shell's history. And a workdir would also apply to setup commands that precede this `cd`.
    if folder == "-" or "setup" in translation.settings:
        raise Wrong(f"cannot follow `cd {folder}` here", "set workdir")
    workdir = translation.settings["workdir"].value if "workdir" in translation.settings else "."
    translation.set("workdir", folder if folder.startswith("/") or workdir == "." else f"{workdir}/{folder}", "cd")
    translation.workdir /= folder
    translation.run = rest


def refuse_options_before_run(translation: Translation) -> None:
    """Raise Refused for `uv OPTIONS run`. uv accepts those options after `run` too."""
    tool, *rest = translation.run
    options = []
    while rest and rest[0].startswith("-"):
        options.append(rest.pop(0))
        if rest and options[-1] in (*_UV.split(), "--directory"):
            options.append(rest.pop(0))
    if rest[:1] != ["run"]:
        return

    translation.run = [tool, "run", *options, *rest[1:]]
    translate(translation)  # if that form is refused too, its reason is the one to give
    raise Refused("uv's options before `run` are not supported", "put them after it, as in `uv run -q train.py`")


def translate(translation: Translation) -> None:
    """Remove `TOOL run` and its options from the command. Raises Wrong."""
    tool, _, *rest = translation.run
    name = tool.rpartition("/")[2]
    wrapper_words = [tool, "run"]

    # Take the tool's own options. In `uv run -m train`, `-m` already belongs to the command.
    while rest and rest[0].startswith("-") and rest[0] not in ("-m", "--module"):
        if (word := rest.pop(0)) == "--":
            break
        option = word.partition("=")[0]
        if option in ("--directory", "--cwd") or (name, option) == ("poetry", "-C"):
            hint = f"change to that folder first, as with `cd DIR &&`, and leave out {option}"
            raise Refused(f"{name}'s option {option} is not supported", hint)
        if name == "uv" and option in _TEMPORARY:
            hint = f"add the packages to the project with `uv add`, and leave out {option}"
            raise Refused(f"uv deletes the environment of {option} before the ranks start", hint)
        wrapper_words.append(word)
        if rest and word in TOOLS[name].split():
            wrapper_words.append(rest.pop(0))

    if not rest:
        raise Wrong(f"{name} run has no command", f"{shlex.join(wrapper_words)} train.py")
    # This line opens a script's inline metadata (PEP 723), for which uv builds a separate environment.
    if name == "uv" and "# /// script" in translation.read_head(rest[0]).splitlines():
        hint = f"add them to the project with `uv add`, and use `uv run python {shlex.quote(rest[0])}`"
        raise Refused(f"{quoted(rest[0])} lists its own dependencies, which is not supported", hint)

    earlier_setup = [str(translation.settings["setup"].value)] if "setup" in translation.settings else []
    translation.set("setup", " && ".join([*earlier_setup, shlex.join([ENTER, *wrapper_words])]), f"{name} run")
    translation.run = ["-m", *rest[1:]] if rest[0] == "--module" else rest
