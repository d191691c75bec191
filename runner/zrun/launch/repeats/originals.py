"""Lets a repeated launch compare the project's files, where its run has read those of a copy of the code."""

from collections.abc import Iterable
from contextlib import suppress

from msgspec.structs import replace

from zrun.client.stored import find_code_copy
from zrun.core.run_dir import RunFolder
from zrun.formats import code_copies
from zrun.spec.copied_job import in_copy
from zrun.spec.job import CodeCopy, JobSpec


def find_edited(run: RunFolder, files: Iterable[str]) -> dict[str, str]:
    """Map each copied file that the launch would replace to its original. A run without a copy has none."""
    with suppress(OSError):  # the launch reports that when it copies
        if (copy := find_code_copy(run)) and (record := code_copies.read(copy)):
            return {file: original for file in set(files) if (original := record.find_edited_original(file))}
    return {}


def as_it_runs(run: RunFolder, spec: JobSpec) -> JobSpec:
    """Return the job with the paths of the run's copy, if that has one."""
    with suppress(OSError):
        if (copy := find_code_copy(run)) and (record := code_copies.read(copy)):
            stored = CodeCopy(record.folder, str(record.root), record.project, record.alias)
            return in_copy(replace(spec, code_copy=stored))
    return spec
