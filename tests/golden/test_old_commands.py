"""A command that an earlier release preempted resumes unasked, and ends with the weights of the bare command."""

import json
from pathlib import Path

import pytest
from tests.golden import commands
from tests.golden.scripts.unedited import PREEMPTED_AT
from tests.support.golden.releases import ROUNDING

HERE = Path(__file__).parent
IN_CI = {"0.4.0": {"loop"}}
pytestmark = [pytest.mark.system("root", "unshare"), pytest.mark.cold, pytest.mark.extended]


def each_archive(name):
    cases = [
        pytest.param(
            path, id=path.parent.name, marks=() if name in IN_CI.get(path.parent.name, ()) else pytest.mark.long
        )
        for path in sorted(HERE.glob(f"*/command-{name}.tar.xz"))
    ]
    return pytest.mark.parametrize("archive", cases)


def resume(name, archive, top):
    """Check what holds for every command, and return the preempted run's two attempts."""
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
    return max((verdict["attempts"] for verdict in verdicts), key=len)


@each_archive("loop")
def test_a_captured_loop_resumes(archive, tmp_path):
    first, second = resume("loop", archive, tmp_path)
    assert PREEMPTED_AT <= second["resumed_from"]["step"] <= first["completed_step"]


@each_archive("stages")
def test_a_shell_script_passes_over_its_first_launch_and_resumes_its_second(archive, tmp_path):
    first, second = resume("stages", archive, tmp_path)
    assert (tmp_path / commands.WORK / "prepared.txt").read_text() == "prepared\n"
    assert second["resumed_from"]["step"] == first["completed_step"] >= PREEMPTED_AT


@each_archive("tool")
def test_a_python_tool_resumes_its_launch(archive, tmp_path):
    first, second = resume("tool", archive, tmp_path)
    assert second["resumed_from"]["step"] == first["completed_step"] >= PREEMPTED_AT
