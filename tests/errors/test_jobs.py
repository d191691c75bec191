"""Runs cells of the table as real jobs, with the default settings for restarts. They may leave out data."""

import shutil

import pytest
from tests.e2e.conftest import make_job  # noqa: F401 - a fixture
from tests.errors.cells import real_cells
from tests.errors.checks import SCRIPTS, check


@pytest.mark.e2e
@pytest.mark.timeout(600)
@pytest.mark.parametrize("cell", real_cells(), ids=str)
def test_job(cell, make_job):  # noqa: F811
    command = f"with_{cell.loop}.py {cell.where} {cell.who} {cell.when}"
    job = make_job(command)
    shutil.copytree(SCRIPTS, job.folder, dirs_exist_ok=True)

    # The fixture's own file changes the restarts. Standbys are off because they cannot be forked.
    settings = f"name: errors\nrun: {command}\nnproc_per_node: {cell.ranks}\nstandby: {{enabled: false}}\n"
    (job.folder / "job.yaml").write_text(settings)

    job.run("--set", "data.max_quarantined=10")
    print(job.output())

    # On a busy machine, any set-up is long.
    check(cell, job.verdict, has_long_setup=True)
