"""The fixture `tell`, which runs a story and checks it."""

import fcntl
import hashlib
import importlib.metadata
import json
import platform
import shutil
import subprocess
from pathlib import Path

import pytest
from tests.e2e.conftest import Job
from tests.null_gpu.conftest import null_gpu_env, torch_version  # noqa: F401 - fixtures
from tests.stories.checker import check
from tests.stories.run import BIN, SCRIPTS, Run, prepare, read_records


def _reference(cache, script, variables):
    """The folder of an undisturbed run under torchrun. It is kept until the scripts or the libraries change."""
    libraries = sorted(f"{one.name} {one.version}" for one in importlib.metadata.distributions())
    sources = [(SCRIPTS / f"{name}.py").read_text() for name in (script, "witness")]
    facts = [libraries, sources, platform.node(), variables.get("LD_PRELOAD")]
    folder = cache / f"{script}-{hashlib.sha256(json.dumps(facts).encode()).hexdigest()[:16]}"
    with folder.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "done").exists():
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()
            command = [BIN / "torchrun", "--standalone", "--nproc-per-node", "2", "train.py"]
            env = prepare(folder, script) | variables
            done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, check=False)
            assert done.returncode == 0, done.stderr[-5000:]
            (folder / "done").touch()
    return folder


@pytest.fixture
def tell(request, tmp_path_factory):
    cache = request.config.cache.mkdir("stories")

    def tell_story(story):
        variables = request.getfixturevalue("null_gpu_env")("native") if story.null_gpu else {}
        reference = _reference(cache, story.script, variables)
        assert read_records(reference)[1, 0].lines[-1]["device"] == ("cuda" if story.null_gpu else "cpu")
        variables |= dict(setting for event in story.events for setting in event.null_gpu_settings)
        folder = tmp_path_factory.mktemp("story").joinpath("job")
        folder.mkdir()
        job = Job(folder, prepare(folder, story.script) | variables)
        settings = sorted({setting for event in story.events for setting in event.settings})
        run = Run(job, story.nodes, settings, story.shared)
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
