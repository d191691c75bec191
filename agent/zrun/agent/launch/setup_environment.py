"""Carries what the setup commands do to their environment over to the ranks, as in a batch script.

The shell writes its variables before and after the commands. Their difference is a SetupEnvironment, which the agent
applies to the job's spec.

For example, `setup: conda activate train` changes PATH and CONDA_PREFIX, and so selects another interpreter:

1. `build_script` wraps the commands in a script that writes `env -0` to the files `before` and `after`. Two extra
   variables, _PYTHON and _TORCHRUN, record where PATH finds these programs.
2. The shim runs that script, and `take_changes` compares the files.
3. `SetupEnvironment.apply` puts the changed variables and the new interpreter into the spec.
"""

import contextlib
import os
import re
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from zrun.core import env
from zrun.core.strings.redact import SHORTEST
from zrun.spec.job import JobSpec
from zrun.spec.launchers.wrappers import ENTER

_PYTHON: Final = "_zrun_python"
_TORCHRUN: Final = "_zrun_torchrun"
_SHELLS_OWN: Final = frozenset({"_", "PWD", "OLDPWD", "SHLVL", _PYTHON, _TORCHRUN})
"""These variables belong to the shell or to the recording, and are not passed to the ranks."""
_SWITCHES_PYTHON: Final = ("VIRTUAL_ENV", "CONDA_PREFIX", "LOADEDMODULES", _TORCHRUN)
"""A change in one of these shows that the commands have activated another Python environment."""
_ENTER_FUNCTION: Final = (
    ENTER + '() { local pair; "$@" "$(command -pv sh)" -c \'command -p env -0 > "$0"\' "$_zrun_folder/inner" && '
    'while IFS= read -r -d "" pair; do export "$pair" || true; done < "$_zrun_folder/inner" 2>/dev/null; }'
)
"""Defines the shell function `zrun_enter`, which adopts the environment that a wrapper gives to its command.

zrun turns `run: uv run train.py` into the setup command `zrun_enter uv run`. The function's first line then runs
`uv run sh -c 'env -0 > inner'`, and its second line exports each variable in the file `inner`.
"""
_SHELL_FUNCTIONS: Final = {
    "conda": (
        r"conda\s+(?:de)?activate",
        'eval "$(CONDA_AUTO_ACTIVATE_BASE=false "${CONDA_EXE:-conda}" shell.bash hook)"',
    ),
    "mamba": (r"mamba\s+(?:de)?activate", 'eval "$(mamba shell hook --shell bash)"'),
    "micromamba": (r"micromamba\s+(?:de)?activate", 'eval "$("${MAMBA_EXE:-micromamba}" shell hook --shell bash)"'),
    "module": (
        r"module\s+[a-z]",
        (
            'for _zrun_file in "${MODULESHOME-}/init/bash" /etc/profile.d/{modules,lmod}.sh; '
            'do [ -r "$_zrun_file" ] && . "$_zrun_file" && break; done'
        ),
    ),
}
"""Functions that only login or interactive shells have: a regex that finds a use of each, and code that defines it."""


class SetupEnvironment(msgspec.Struct, frozen=True):
    """The variables that the setup commands have set or removed, and the interpreter that they have selected.

    This is stored, so it must hold no secret. `_hide` puts a placeholder for each, and `apply` puts the secret back.
    """

    variables: dict[str, str] = {}
    removed: list[str] = []
    python: str | None = None

    def apply(self, spec: JobSpec, secrets: Mapping[str, str]) -> JobSpec:
        if self == SetupEnvironment():  # the commands have changed nothing
            return spec

        def reveal(value: str) -> str:
            return re.sub(r"\0([^\0]*)\0", lambda match: secrets.get(match[1], ""), value)

        variables = self.without_removed(spec.env) | {name: reveal(text) for name, text in self.variables.items()}
        return msgspec.structs.replace(spec, env=variables, python=self.python or spec.python)

    def without_removed(self, variables: Mapping[str, str]) -> dict[str, str]:
        return {name: value for name, value in variables.items() if name not in self.removed}


def build_script(spec: JobSpec, folder: Path) -> str:
    """Return a bash script of the setup commands, at their own line numbers, that writes its variables to `folder`."""
    text = spec.setup or ""
    # `type -P` prints where PATH finds a program.
    python = f"type -P {shlex.quote(spec.python)}" if spec.python else "type -P python || type -P python3"
    programs = f'{_PYTHON}="$({python})" {_TORCHRUN}="$(type -P torchrun)"'
    # The prelude is joined into the commands' first line, so that bash's errors have the user's line numbers.
    prelude = [
        f"_zrun_folder={shlex.quote(str(folder))}",
        # `_zrun_record FILE` writes the variables. `command -p` finds `env` even if the commands have replaced PATH.
        f'_zrun_record() {{ {programs} command -p env -0 > "$_zrun_folder/$1" || true; }} 2>/dev/null',
        _ENTER_FUNCTION,
        # Define `conda` and the like, if the commands use them and the shell lacks them.
        *(
            f"declare -F {name} >/dev/null || {{ {define}; }} 2>/dev/null"
            for name, (use, define) in _SHELL_FUNCTIONS.items()
            if re.search(rf"\b{use}", text)
        ),
        "_zrun_record before",
        "trap '_zrun_record after' EXIT",
    ]

    # The commands may replace the trap with their own, so the variables are also recorded after the last of them.
    return f"{'; '.join(prelude)}; {text}\n\n_zrun_code=$?; _zrun_record after; exit $_zrun_code"


def take_changes(folder: Path, spec: JobSpec, secrets: Mapping[str, str]) -> SetupEnvironment | None:
    """Read and delete what the script wrote. Return None if a record is missing, as after an `exec` in the commands."""
    # `inner`, which _ENTER_FUNCTION writes, is only deleted.
    before, after, _ = (_take(folder / name) for name in ("before", "after", "inner"))
    if not before or not after:
        return None

    changed = {name: value for name, value in after.items() if before.get(name) != value}
    python = None
    # Another `python` on PATH may be a mere side effect, as of adding /usr/bin. It is adopted only if an environment
    # was activated, or if it is the program that the job's `python` field names.
    has_switched_environment = any(before.get(name) != after.get(name) for name in _SWITCHES_PYTHON)
    if changed.get(_PYTHON) and (spec.python or has_switched_environment):
        python = str(Path(after.get("PWD", spec.workdir), changed[_PYTHON]))

    exported = {name: value for name, value in changed.items() if name not in _SHELLS_OWN}
    # Setup cannot set or remove a launcher's variables, such as RANK. `asked` allows MPI's options, such as OMPI_MCA_*.
    variables, _ = env.without_launcher_variables(exported, asked=True)
    removed, _ = env.without_launcher_variables(
        dict.fromkeys(before.keys() - after.keys() - _SHELLS_OWN, ""), asked=True
    )
    return SetupEnvironment({name: _hide(text, secrets) for name, text in variables.items()}, sorted(removed), python)


def _take(file: Path) -> dict[str, str]:
    """Read and delete a file with the output of `env -0`."""
    data = b""
    with contextlib.suppress(OSError):
        data = file.read_bytes()
        file.unlink()
    return {name: value for name, _, value in (pair.partition("=") for pair in os.fsdecode(data).split("\0")) if name}


def _hide(text: str, secrets: Mapping[str, str]) -> str:
    """Replace each secret in `text` by its name between null characters.

    A very short secret, such as "1", would match unrelated text too. It is left alone, and so is stored as it is.
    """
    names = {value: name for name, value in secrets.items() if len(value) >= SHORTEST}
    if not names:
        return text
    pattern = "|".join(map(re.escape, sorted(names, key=len, reverse=True)))
    return re.sub(pattern, lambda match: f"\0{names[match[0]]}\0", text)
