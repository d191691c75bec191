"""The runs that an upgrade can get wrong continue from their newest save, with real processes."""

import json
import shutil
import subprocess
import sys

import pytest
from tests.e2e.conftest import make_job  # noqa: F401 - a fixture
from tests.golden import runs
from tests.support.golden.releases import GOLDEN, ROUNDING

from zrun.client import registry

pytestmark = pytest.mark.long
RELEASES = sorted(archive.parent.name for archive in GOLDEN.glob("*/upgrade-killed.tar.xz"))


@pytest.fixture(params=RELEASES)
def resume(request, make_job, monkeypatch):  # noqa: F811
    def resume(name, *, keeps_verdict=True):
        """Return the job once it has succeeded, and its verdict from before."""
        job = make_job("unused.py")
        runs.unpack(GOLDEN / request.param / f"upgrade-{name}.tar.xz", job.folder)
        before = job.verdict
        monkeypatch.setenv("XDG_STATE_HOME", job.env["XDG_STATE_HOME"])
        registry.register(before["job"], "golden", job.run_dir)
        if not keeps_verdict:
            (job.run_dir / "verdict.json").unlink()
        job.in_background("resume", before["job"])
        assert job.finish() == 0, job.story()
        return job, before

    return resume


def read_weights(folder):
    return json.loads((folder / "weights.json").read_text())


@pytest.mark.parametrize("keeps_verdict", [True, False])
def test_a_killed_run_ends_like_an_undisturbed_one(resume, tmp_path, keeps_verdict):
    job, _ = resume("killed", keeps_verdict=keeps_verdict)
    last = job.verdict["attempts"][-1]
    assert (last["attempt"], last["resumed_step"]) == (3, 8)

    reference = shutil.copytree(GOLDEN / "scripts" / "upgrades", tmp_path / "reference")
    subprocess.check_call([sys.executable, "session.py"], cwd=reference)
    assert read_weights(job.folder) == pytest.approx(read_weights(reference), abs=ROUNDING)


@pytest.mark.parametrize("name", ["edited", "skipped-data"])
def test_a_run_keeps_its_earlier_restart_and_goes_on(resume, name):
    job, before = resume(name)
    *earlier, last = job.verdict["attempts"]
    assert [attempt["outcome"] for attempt in earlier] == [attempt["outcome"] for attempt in before["attempts"]]
    assert (last["resumed_step"], last["quarantined"]) == (before["saved"]["step"], before["quarantined"])


def test_a_run_that_has_succeeded_without_a_verdict_does_not_train_again(resume):
    job, before = resume("other-weights", keeps_verdict=False)
    assert (job.verdict["state"], job.verdict["attempt"]) == ("SUCCEEDED", before["attempt"])
