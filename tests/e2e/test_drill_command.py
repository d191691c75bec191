"""`zrun drill` in front of a command with an unedited script, which resumes by itself from a fixed folder."""

import json

import pytest

pytestmark = pytest.mark.e2e

LOOP = """
import itertools, pathlib, sys, torch

torch.manual_seed(0)
data = torch.randn(10, 4)
parts = {"model": (model := torch.nn.Linear(4, 1)), "optimizer": (optimizer := torch.optim.Adam(model.parameters()))}
last = pathlib.Path("output/last.pt")
saved = torch.load(last) if last.exists() else {"epoch": 0}
for name in parts.keys() & saved.keys() - set(sys.argv):
    parts[name].load_state_dict(saved[name])
for epoch in itertools.count(saved["epoch"] + 1):
    torch.manual_seed(epoch)
    for batch in torch.utils.data.DataLoader(data, 2, shuffle=True):
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
    torch.save({"epoch": epoch} | {name: part.state_dict() for name, part in parts.items()}, last)
    pathlib.Path("output/old.pt").unlink(missing_ok=True)
"""


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("forgets", "resume"), [("", "exact"), ("optimizer", "wrong")])
def test_a_command_with_a_plain_loop_is_drilled_and_keeps_its_checkpoint(make_job, forgets: str, resume: str) -> None:
    job = make_job("loop.py")
    (job.folder / "loop.py").write_text(LOOP)
    (job.folder / "train.sh").write_text(f"set -e\ntorchrun --standalone loop.py {forgets}\ntouch uploaded\n")
    (old := job.folder / "output" / "old.pt").parent.mkdir()
    old.write_text("an earlier checkpoint")
    done = job.zrun("drill", "--json", "--steps", "12", "--fault", "raise", "bash", "train.sh", timeout=580)
    assert done.returncode == (1 if forgets else 0), f"{done.stderr}\n{done.stdout}"
    found = json.loads(done.stdout)
    assert (found["resume"], found["equal"]["steps"], found["faults"][0]["resumed_from"]["step"]) == (resume, 12, 5)
    if forgets:
        first = found["equal"]["first_difference"]
        assert (first["what"], first["step"], first["attempt"]) == ("weights", 6, 2)
        assert (found["equal"]["restored"], found["equal"]["first_by_resume"]["name"]) == ("different", "state of Adam")
    else:
        assert {found["equal"][what] for what in ("samples", "rates", "losses", "weights", "restored", "files")} == {
            "equal"
        }
        assert found["equal"]["gaps"] == []
    assert [(path, path.read_text()) for path in old.parent.iterdir()] == [(old, "an earlier checkpoint")]
    assert (list(job.folder.rglob("uploaded")), job.processes()) == ([], [])


AVERAGES = """
import pathlib, torch

torch.manual_seed(0)
optimizer = torch.optim.SGD((model := torch.nn.Linear(4, 1)).parameters(), lr=0.1)
average = torch.zeros(1, 4)
saved = torch.load("last.pt") if pathlib.Path("last.pt").exists() else {"step": 0, "model": model.state_dict()}
model.load_state_dict(saved["model"])
for step in range(saved["step"] + 1, 9):
    optimizer.zero_grad()
    model(torch.ones(4)).square().sum().backward()
    optimizer.step()
    average.lerp_(model.weight.detach(), 0.1)
    torch.save({"step": step, "model": model.state_dict(), "optimizer": optimizer.state_dict()}, "last.pt")
torch.save({"weight": average}, "average.pt")
"""


@pytest.mark.long
@pytest.mark.timeout(600)
def test_an_average_that_a_resume_loses_is_found_in_the_file_that_the_script_saves(make_job) -> None:
    job = make_job("loop.py")
    (job.folder / "loop.py").write_text(AVERAGES)
    done = job.zrun("drill", "--fault", "raise:step=5", "python", "loop.py", timeout=580)
    assert done.returncode == 1, f"{done.stderr}\n{done.stdout}"
    assert "restored state equal · saved files different" in done.stdout
    assert "the tensors in average.pt (weight)" in done.stdout


@pytest.mark.long
@pytest.mark.timeout(600)
def test_the_processes_that_a_tool_shares_with_its_launch_are_drilled(make_job) -> None:
    job = make_job("loop.py")
    (job.folder / "loop.py").write_text(
        LOOP.replace("optimizer.step()", "optimizer.step(); __import__('time').sleep(0.1)")
    )
    (job.folder / "tool.py").write_text(
        "import subprocess\nsubprocess.check_call(['torchrun', '--standalone', 'loop.py'])"
    )
    (job.folder / "output").mkdir()
    faults = ["--fault", "coordinator-kill:step=3", "--fault", "node-loss:step=22"]
    done = job.zrun("drill", "--json", "--steps", "40", *faults, "python", "tool.py", timeout=580)
    assert done.returncode == 0, f"{done.stderr}\n{done.stdout}"
    found = json.loads(done.stdout)
    assert (found["resume"], found["equal"]["steps"]) == ("exact", 40)
    assert found["faults"][1]["resumed_from"]["step"] >= 20
