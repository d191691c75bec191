"""Leaves in a run's input record what its ranks would."""

from pathlib import Path

from zrun.formats.inputs import record
from zrun.formats.inputs.versions import digest_of
from zrun.migrations.input_records import read_inputs


def record_sources(folder, files=(), output=None):
    """Replace the run's sources by those of `files` that exist, and its output folder by `output`."""
    digests = dict.fromkeys(read_inputs(folder).sources)
    digests |= {str(path.absolute()): digest_of(path.read_bytes()) for path in map(Path, files) if path.is_file()}
    entries = [record.outside_attempts(record.HASHED, rank=0, digests=digests)]
    if output:
        entries.append(record.outside_attempts(record.OUTPUT, rank=0, folder=str(Path(output).absolute())))
    record.append(folder.root, entries)


def record_result(folder, file):
    record.append(folder.root, [record.outside_attempts(record.RESULT, file=str(file))])
