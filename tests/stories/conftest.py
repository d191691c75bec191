"""The fixture `tell`, which runs a story and checks it."""

import shutil
import subprocess
from pathlib import Path

import pytest
from tests.e2e.conftest import ROOT, Job
from tests.null_gpu.conftest import null_gpu_env, torch_version  # noqa: F401 - fixtures
from tests.stories.checker import check
from tests.stories.run import BIN, SCRIPTS, Run, prepare, read_records
from tests.support.build_cache import cached, numerical_facts
from tests.support.references import zrun_sources


def reference_of(script, variables):
    """The folder of an undisturbed run under torchrun. It is cached until something changes that the run depends on."""

    def run_torchrun(folder):
        command = [BIN / "torchrun", "--standalone", "--nproc-per-node", "2", "train.py"]
        env = prepare(folder, script) | variables
        done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr[-5000:]

    sources = [SCRIPTS / f"{script}.py", SCRIPTS / "witness.py", ROOT / "tests/null_gpu/compute.py"]
    if "from zrun" in sources[0].read_text():
        sources += zrun_sources()
    return cached(f"story-{script}", sources, run_torchrun, facts=[*numerical_facts(), variables.get("LD_PRELOAD")])


@pytest.fixture
def tell(request, tmp_path_factory):
    def tell_story(story):
        variables = request.getfixturevalue("null_gpu_env")(compute=True) if story.null_gpu else {}
        reference = reference_of(story.script, variables)
        assert read_records(reference)[1, 0].lines[-1]["device"] == ("cuda" if story.null_gpu else "cpu")
        variables |= dict(setting for event in story.events for setting in event.null_gpu_settings)
        folder = tmp_path_factory.mktemp("story").joinpath("job")
        folder.mkdir()
        job = Job(folder, prepare(folder, story.script, story.nodes) | variables)
        run = Run(job, story.nodes, story.settings, story.shared)
        try:
            run.launch()
            for event in story.events:
                event.happen(run)
            run.finish()
            check(story, run, reference)
        except BaseException as error:
            said = [line for line in run.console.splitlines() if line.strip() and "trained step" not in line]
            error.add_note("\n".join([f"{story} in {folder}", *map(str, run.faults), *said[-120:]]))
            raise
        finally:
            job.end()
            for name in folder.glob("runs/*"):
                for left in Path("/dev/shm").glob(f"zrun-{name.name}-*"):
                    shutil.rmtree(left, ignore_errors=True)

    return tell_story
