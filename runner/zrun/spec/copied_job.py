"""Translates a job between its project and its copy of that. Pure.

A stored job keeps the paths that the user has given, so that a later launch compares like with like. They are
translated just before the job runs. Only a launch below a command, which runs in the copy already, has the copy's.
"""

import os
from collections.abc import Mapping
from pathlib import PurePath
from typing import Final

from msgspec.structs import replace

from zrun.core import env
from zrun.core.interpreters import COPY_SITE
from zrun.core.moves import Move
from zrun.spec.job import CodeCopy, JobSpec, spec_from_dict, spec_to_dict

CODE_SUFFIXES: Final = (".py", ".sh", ".bash", ".sbatch", ".slurm")
SETTINGS_SUFFIXES: Final = (".yaml", ".yml", ".toml", ".gin")


def in_copy(spec: JobSpec) -> JobSpec:
    """Return the job as it runs. An absolute path in `run` leads to the copy only if it names code or settings."""
    if (copy := spec.code_copy) is None:
        return spec
    words = [_word_in_copy(word, spec.workdir, copy) for word in spec.run]
    return replace(spec, workdir=path_in_copy(spec.workdir, copy), run=words)


def path_in_copy(path: str, copy: CodeCopy) -> str:
    if PurePath(path).is_relative_to(copy.folder):
        return path
    for project in filter(None, (copy.project, copy.alias)):
        if PurePath(path).is_relative_to(project):
            return str(copy.root / PurePath(path).relative_to(project))
    return path


def _word_in_copy(word: str, workdir: str, copy: CodeCopy) -> str:
    option, equals, path = word.rpartition("=")
    # A copy has no link to the other copies, so a result of theirs needs its absolute path.
    store = PurePath(copy.folder).parent
    if store.name in path and not PurePath(copy.project).is_relative_to(store):
        absolute = PurePath(os.path.normpath(PurePath(to_project(copy).apply(workdir), path)))
        if absolute.is_relative_to(store):
            return word if PurePath(path).is_absolute() else f"{option}{equals}{absolute}"
    return option + equals + path_in_copy(path, copy) if path.endswith(CODE_SUFFIXES + SETTINGS_SUFFIXES) else word


def to_project(copy: CodeCopy) -> Move:
    """Return what turns the copy's paths into those of the project, as the user has spelled them."""
    return Move(copy.root, copy.alias or copy.project)


def in_project(spec: JobSpec, copy: CodeCopy) -> JobSpec:
    """Return a job that was read in `copy` as if it had been read in the project."""
    fields = spec_to_dict(replace(spec, code_copy=None))
    return spec_from_dict(to_project(copy).apply(fields))


def copy_variables(spec: JobSpec, given: Mapping[str, str]) -> dict[str, str]:
    """Return what a job that runs in a copy needs in addition to the environment `given`."""
    if (copy := spec.code_copy) is None:
        return {}
    search_path = [entry for entry in given.get("PYTHONPATH", "").split(":") if entry != str(COPY_SITE)]
    variables = {
        env.PROJECT: copy.project,
        env.PROJECT_COPY: copy.root,
        "PWD": path_in_copy(spec.workdir, copy),
        "PYTHONPATH": ":".join([str(COPY_SITE), *(search_path if given.get("PYTHONPATH") else ())]),
    }
    # Otherwise `uv run` would install the copy into the project's environment, in place of the project.
    if copy.uv_project and "UV_PROJECT" not in given:
        variables["UV_PROJECT"] = copy.uv_project
    return variables
