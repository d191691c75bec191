"""A command that an earlier release preempted resumes unasked, and ends with the weights of the bare command."""

import json
from pathlib import Path

import pytest
from tests.golden import commands
from tests.golden.scripts.unedited import PREEMPTED_AT
from tests.support import older_python
from tests.support.golden.loops import is_of_older_python
from tests.support.golden.releases import ROUNDING

HERE = Path(__file__).parent
IN_CI = {HERE / "0.4.0/command-loop.tar.xz"}
pytestmark = [pytest.mark.system("root", "unshare"), pytest.mark.cold, pytest.mark.extended]


def archives_of(name):
    return sorted(HERE.glob(f"*/command-{name}.tar.xz"))


def case(archive, *marks):
    return pytest.param(
        archive, id=archive.parent.name, marks=marks if archive in IN_CI else [*marks, pytest.mark.long]
    )


def each_archive(name):
    return pytest.mark.parametrize("archive", [case(path) for path in archives_of(name)])


def resume(name, archive, top):
    """Check what holds for every command, and return the preempted run's two attempts, and the console."""
    commands.unpack(archive, top)
    folder = top / commands.WORK
    before = {run.name for run in folder.glob("runs/*")}
    done = commands.run(name, top)
    assert done.returncode == 0, done.stderr
    assert {run.name for run in folder.glob("runs/*")} == before, done.stderr
    weights = json.loads((folder / "weights.json").read_text())
    assert weights == pytest.approx(json.loads((folder / "expected.json").read_text()), abs=ROUNDING)
    assert "was preempted; resuming it" in done.stderr
    verdicts = [json.loads(path.read_text()) for path in folder.glob("runs/*/verdict.json")]
    return *max((verdict["attempts"] for verdict in verdicts), key=len), done.stderr


LOOPS = archives_of("loop")
OLDER_LOOPS = [path for path in LOOPS if is_of_older_python(path)]


@pytest.mark.parametrize(
    "archive", [case(path, pytest.mark.older_python) if path in OLDER_LOOPS else case(path) for path in LOOPS]
)
def test_a_captured_loop_resumes(archive, tmp_path):
    first, second, _ = resume("loop", archive, tmp_path)
    assert PREEMPTED_AT <= second["resumed_from"]["step"] <= first["completed_step"]


@pytest.mark.parametrize("archive", [case(path) for path in OLDER_LOOPS])
def test_a_captured_loop_starts_over_on_another_python_and_says_why(archive, tmp_path):
    _, second, console = resume("loop", archive, tmp_path)
    assert second["resumed_from"] is None
    assert f"zrun does not resume this loop: it was saved by Python {older_python.VERSION}" in " ".join(console.split())


@each_archive("stages")
def test_a_shell_script_passes_over_its_first_launch_and_resumes_its_second(archive, tmp_path):
    first, second, _ = resume("stages", archive, tmp_path)
    assert (tmp_path / commands.WORK / "prepared.txt").read_text() == "prepared\n"
    assert second["resumed_from"]["step"] == first["completed_step"] >= PREEMPTED_AT


@each_archive("tool")
def test_a_python_tool_resumes_its_launch(archive, tmp_path):
    first, second, _ = resume("tool", archive, tmp_path)
    assert second["resumed_from"]["step"] == first["completed_step"] >= PREEMPTED_AT
