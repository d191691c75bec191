"""Converts the job.yaml that a release has written into a run directory, which users launch again."""

from pathlib import Path

from zrun.core.run_dir import RunFolder
from zrun.migrations.spec import RETIRED_HOOKS
from zrun.spec.load import read_source


def read_job_text(file: Path) -> str:
    """Return the text of a job file, in today's form if it is a run's own. Raises SpecError."""
    text = read_source(file).text
    run = RunFolder(file.parent)
    if file != run.job_yaml or not run.spec_json.exists():
        return text
    # Every release has written `disable_hooks` with one name to a line.
    retired = {f"  - {name}" for name in RETIRED_HOOKS}
    head, key, tail = text.partition("\ndisable_hooks:\n")
    return head + key + "\n".join(line for line in tail.split("\n") if line not in retired)
