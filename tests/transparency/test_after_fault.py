"""Takes jobs that cannot resume exactly through a fault, under `torchrun --max-restarts` and with zrun in front.

Both must finish. zrun's model must have seen about as many different samples, and the job's files must load. A job may
do worse only by an exception that the manual lists, and zrun must then report a risk.
"""

import re
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from tests.transparency import drivers

MANUAL = Path(__file__).parents[2] / "docs/reference/changes.md"
SAMPLES = 3200
TOLERANCE = 250
"""A resume may lose the samples in its shuffle buffers, and two random orders differ by chance."""
SHARD_SAMPLES = 5
"""With shards so small, resampling reaches nearly the same number of samples in any run."""


@dataclass(frozen=True)
class Case:
    name: str
    arguments: str
    """For scripts/faulted.py."""
    fault: str = "kill"
    """After a preemption, the same line is given again."""
    ranks: int = 1
    options: str = ""
    """zrun's own."""
    resumes: bool = True
    """Whether zrun's job must keep its work, since starting over would reach all samples too."""
    exception: str = ""
    """The manual's words for why zrun's job may see fewer samples."""
    warning: str = ""
    """The words in which zrun must then say so."""


# fmt: off
CASES = [
    Case("trainer-shuffle-buffer", "trainer buffer --finds-newest"),
    Case("trainer-without-resume-code", "trainer own-stream --workers 2", "preemption", ranks=2),
    Case("trainer-resampled", "trainer resampled --workers 2"),
    Case("trainer-sampler", "trainer sampler --finds-newest", "preemption"),
    Case("trainer-never", "trainer buffer --finds-newest", options="--set checkpoint.resume=never"),
    Case("trainer-export", "trainer buffer --writes safetensors"),
    Case("lightning-shuffled-shards", "lightning shards --workers 2"),
    Case("lightning-with-resume-code", "lightning buffer --finds-newest", "preemption", ranks=2),
    Case("lightning-without-snapshots", "lightning buffer", options="--set checkpoint.memory_every=off"),
    Case("lightning-sampler", "lightning sampler", exception="shuffles its whole epoch without a seed", warning="may repeat some and omit others"),
    Case("plain-without-saves", "plain sampler --writes nothing", "preemption", resumes=False),
    Case("plain-with-resume-code", "plain sampler --finds-newest"),
    Case("plain-resume-option", "plain buffer", exception="restores the step, but not the position in the data", warning="its stream may have begun again"),
    Case("plain-captured", "plain own-stream --writes nothing", options="--capture-loop"),
    Case("plain-export", "plain buffer --writes weights", "preemption", resumes=False),
    Case("plain-safetensors-export", "plain buffer --writes safetensors", resumes=False),
]
# fmt: on


def write_shards(folder):
    import webdataset

    folder.mkdir()
    with webdataset.ShardWriter(f"{folder}/%04d.tar", maxcount=SHARD_SAMPLES, verbose=0) as writer:
        for number in range(SAMPLES):
            writer.write({"__key__": f"sample{number}", "cls": number})


def train(side, case):
    """Take the job to its end, and return how many different samples its model has seen."""
    launcher = f"torchrun --standalone --local-addr 127.0.0.1 --max-restarts 1 --nproc-per-node {case.ranks}"
    variables = f"OMP_NUM_THREADS=1 FAULT={case.fault}"
    line = f"echo $$ > ../launcher; {variables} exec [zrun {case.options}] {launcher} faulted.py {case.arguments}"
    final = side.folder / "final.pt"
    if case.fault == "preemption":
        side.start(line)
        side.finish()
        assert not final.exists()
    side.start(line)
    assert side.finish() == 0, side.stream("stderr").decode()
    assert (side.root / "fault").exists()
    return int(torch.load(final)["weight"].count_nonzero())


def load_saves(side):
    """Load every save in the output folder with its real reader, and return their suffixes."""
    from safetensors.torch import load_file

    paths = [path for path in side.folder.glob("out/**/*") if path.suffix in {".safetensors", ".pt", ".pth", ".ckpt"}]
    for path in paths:
        assert load_file(path) if path.suffix == ".safetensors" else torch.load(path, weights_only=False)
    return {path.suffix for path in paths}


@pytest.mark.long
@pytest.mark.cold
@pytest.mark.extended
@pytest.mark.timeout(900)
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_a_job_ends_no_worse_than_under_torchrun(sides, tmp_path, case):
    write_shards(tmp_path / "shards")
    bare, zrun = sides
    bare_samples = train(bare, case)
    zrun_samples = train(zrun, case)
    print(f"{case.name}: {bare_samples} samples under torchrun, {zrun_samples} under zrun")
    assert load_saves(zrun) >= load_saves(bare)

    console = zrun.stream("stderr").decode()
    assert ("resumed at step" in console) == case.resumes, console
    assert (zrun_samples < bare_samples - TOLERANCE) == bool(case.exception), console
    assert case.warning in console


def test_the_manual_lists_each_exception():
    assert [case.name for case in CASES if case.exception not in MANUAL.read_text()] == []


@dataclass(frozen=True)
class SetUpCase:
    kind: str
    """For scripts/set_up.py."""
    faults: str = "kill"
    classes: tuple = ("crash",)
    """Those of the incidents behind zrun."""
    waits: int = 0
    """In how many attempts a rank must wait for the file."""


SET_UP_CASES = [
    SetUpCase("dataset"),
    SetUpCase("equal"),
    SetUpCase("polled"),
    SetUpCase("after-group"),
    SetUpCase("port", classes=("crash", "refusal"), waits=1),
    SetUpCase("server", classes=("crash", "refusal"), waits=1),
    SetUpCase("folder", "kill,preemption", classes=("crash", "refusal"), waits=2),
]


def load_weights(side):
    (folder,) = side.folder.glob("out*")
    return [torch.load(folder / f"weights-{rank}.pt")["weight"].tolist() for rank in (0, 1)]


@pytest.mark.long
@pytest.mark.cold
@pytest.mark.extended
@pytest.mark.timeout(900)
@pytest.mark.parametrize("case", SET_UP_CASES, ids=lambda case: case.kind)
def test_a_restarted_set_up_waits_only_for_a_file_that_has_changed(sides, case):
    """A restart under torchrun would read the old value, so the bare job is undisturbed."""
    bare, zrun = sides
    launcher = "torchrun --standalone --local-addr 127.0.0.1 --max-restarts 1 --nproc-per-node 2"
    for side, faults in [(bare, ""), (zrun, case.faults)]:
        variables = f"OMP_NUM_THREADS=1 HF_HUB_OFFLINE=1 FAULTS={faults}"
        for _ in range(1 + faults.count("preemption")):
            side.start(f"echo $$ > ../launcher; {variables} exec [zrun] {launcher} set_up.py {case.kind}")
            status = side.finish()
        assert status == 0, side.stream("stderr").decode()

    console = zrun.stream("stderr").decode()
    print(console)
    assert load_weights(zrun) == load_weights(bare)
    (verdict,) = zrun.verdicts()
    assert tuple(one["class"] for one in verdict["incidents"] if one["class"] != "preemption") == case.classes
    assert len(set(re.findall(r"attempt (\d+) waits up to 120 s for \S+/published", console))) == case.waits
    assert all("waits up to" in warning for warning in re.findall(r"zrun: warning: .*", console))


SESSION_CASES = {
    "ddp": "ddp",
    "ddp-persistent-workers": "ddp --workers 1 --persistent",
    "fsdp2-workers": "fsdp2 --workers 1",
    "accelerate-persistent-workers": "accelerate --workers 1 --persistent",
}
"""The arguments for scripts/seeded.py."""


@pytest.mark.long
@pytest.mark.cold
@pytest.mark.extended
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", SESSION_CASES)
def test_a_seeded_session_ends_with_the_weights_of_the_unedited_script(sides, name):
    """The bare job is undisturbed. The other is killed in the middle of its second epoch, and after its third."""
    bare, zrun = sides
    launcher = "torchrun --standalone --local-addr 127.0.0.1 --nproc-per-node 2"
    for side, kills in [(bare, ""), (zrun, "9 18")]:
        in_front = "[zrun --set checkpoint.every=9steps]"
        side.start(f"OMP_NUM_THREADS=1 {in_front} {launcher} seeded.py {SESSION_CASES[name]} --kills {kills}")
        assert side.finish() == 0, side.stream("stderr").decode()

    console = zrun.stream("stderr").decode()
    print(console)
    assert sorted(bare.files()) == ["weights-0", "weights-1"]
    assert zrun.files() == bare.files()
    (verdict,) = zrun.verdicts()
    assert [attempt["resumed_from"]["step"] for attempt in verdict["attempts"][1:]] == [9, 18]
    assert verdict["resume_risks"] == []
    assert "zrun: warning" not in console


@pytest.mark.long
@pytest.mark.cold
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("kind", "resumed_step"), [("slow-rank", 25), ("mixture", 20)])
def test_a_save_in_the_scripts_cleanup_leaves_what_it_leaves_under_torchrun(sides, kind, resumed_step):
    """In a mixture, torchrun kills the surviving rank before it has overwritten its shard, and zrun undoes that."""
    script = Path(__file__).parents[1] / "e2e/scripts/rescue.py"
    line = f"OMP_NUM_THREADS=1 [zrun --max-restarts 0] torchrun --standalone --nproc-per-node 2 {script} {kind}"
    weights = []
    for side in sides:
        # The line is given again, because after a restart of torchrun's own, gloo may read the old ranks' addresses.
        status, _, errors = side.run(f"{line} || {line}")
        assert status == 0, errors.decode()
        assert [path.read_text() for path in side.folder.glob("began-*")] == [f"0\n{resumed_step}\n"] * 2
        weights.append([torch.load(path).tolist() for path in sorted(side.folder.glob("final-*"))])
    assert weights[0] == weights[1]


@pytest.mark.long
@pytest.mark.cold
@pytest.mark.timeout(900)
@pytest.mark.parametrize("kind", ["best", "engine"])
def test_a_killed_session_ends_as_under_torchrun(sides, kind):
    """torchrun's job starts over. Behind zrun, the tensors of `run.state` and the weights come from a save."""
    launcher = "torchrun --standalone --local-addr 127.0.0.1 --max-restarts 1 --nproc-per-node 2"
    for side in sides:
        drivers.with_engine(
            side, f"FAULT=kill [zrun --set 'checkpoint.every=10 steps'] {launcher} session_job.py {kind}"
        )
        assert side.process.returncode == 0, side.stream("stderr").decode()
        assert (side.root / "fault").exists()

    bare, zrun = sides
    console = zrun.stream("stderr").decode()
    assert zrun.files() == bare.files()
    assert "resumed at step" in console
    assert "zrun: warning" not in console
