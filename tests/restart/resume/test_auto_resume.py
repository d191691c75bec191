"""Which checkpoint a restarted `train()` or `fit()` call gets."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.support.restart.attempts import attempt
from tests.support.restart.auto_resume import FILES, restart
from tests.worker.hooked import install

from zrun.core import env
from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.core.run_dir import RunFolder
from zrun.restart.resume import call_matching, settings, source
from zrun.restart.resume.call_matching import Call
from zrun.restart.resume.chooser import Candidate, Origin
from zrun.restart.resume.framework_checkpoints import FrameworkCheckpoints
from zrun.restart.resume.source import choose_source
from zrun.restart.verify import results
from zrun.restart.verify.high_losses import HighLosses

__all__ = ["attempt", "install", "restart"]


def train(directory="out", site="train.py:9", *, saves=(), finish=False, model="m", requested=None, **arguments):
    defining = settings.of_arguments(arguments) | {settings.SHAPES: model}
    call = Call(directory, site, f"{model} {arguments.get('lr')}", requested, settings=defining)
    auto = FrameworkCheckpoints(lambda: call, FILES, leader=True)
    chosen = choose_source(auto, None, 1).checkpoint
    for name in saves:
        with auto.saving(name.__str__):
            Path(name).write_text("state")
    if finish:
        auto.finish()
    return chosen


@pytest.mark.parametrize("change", [{}, {"directory": "12-30"}, {"site": "train.py:11"}])
def test_the_newest_complete_checkpoint_is_chosen(restart, change):
    assert train(saves=["5", "10", "bad"]) is None
    for number in (2, 3):
        restart(number)
        assert train(**change) == "10"


@pytest.mark.parametrize("is_suspect", [False, True])
def test_the_loaded_state_goes_before_a_checkpoint_of_steps_with_a_far_higher_loss(restart, monkeypatch, is_suspect):
    monkeypatch.setattr(HighLosses, "may_end_restart", is_suspect)
    auto = FrameworkCheckpoints(lambda: Call("out", "train.py:9", "m None"), FILES, leader=True)
    with auto.saving(lambda: "10", step=10):
        Path("10").write_text("state")
    restart(2)
    auto = FrameworkCheckpoints(lambda: Call("out", "train.py:9", "m None"), FILES, leader=True)
    checkpoint, _ = auto.propose(Candidate(Path("state"), 9, Origin.STATE, attempt=1))
    assert (checkpoint is None) == is_suspect


def fail_to_load(error):
    auto = FrameworkCheckpoints(lambda: Call("out", "train.py:9", "m None"), FILES, leader=True)
    chosen = choose_source(auto, None, 1).checkpoint
    auto.call_failed(error)
    return chosen


@pytest.mark.parametrize(
    ("saves", "error", "cause", "expected"),
    [
        (["5", "10"], KeyError("state"), "incident 2: crash", "5"),
        (["10"], KeyError("state"), "incident 2: crash", "10"),
        (["5", "10"], KeyError("state"), "asked for", "10"),
        (["5", "10"], OSError(116, "Stale file handle"), "incident 2: crash", "10"),
        (["5", "10"], RuntimeError("[gloo] Connection closed by peer"), "incident 2: crash", "10"),
        (["5", "10"], RuntimeError("CUDA out of memory"), "incident 2: crash", "10"),
    ],
)
def test_a_restart_passes_over_a_checkpoint_that_did_not_load(restart, monkeypatch, saves, error, cause, expected):
    train(saves=saves)
    monkeypatch.setenv(env.RESTART_CAUSE, cause)
    restart(2)
    assert fail_to_load(error) == "10"
    restart(3)
    assert train() == expected
    restart(4)
    assert train() == "10"


def test_a_checkpoint_that_another_job_replaced_is_skipped(restart):
    train(saves=["5", "10"])
    Path("10").write_text("other")
    os.utime("10", (1, 1))
    restart(2)
    assert train() == "5"


@pytest.mark.parametrize(("written", "expected"), [(True, "10"), (False, None)])
def test_an_interrupted_save_counts_only_if_it_wrote_the_file(restart, written, expected):
    Path("10").write_text("of another job")
    save = FrameworkCheckpoints(lambda: Call("out", "train.py:9", "m None"), FILES, leader=True).saving(lambda: "10")
    save.__enter__()
    if written:
        Path("10").write_text("state")
    restart(2)
    assert train() == expected


def test_each_fold_gets_its_own_checkpoint_even_if_finished_ones_are_skipped(restart, capsys):
    train("fold0", saves=["a"], finish=True)
    restart(2)
    assert train("fold1", saves=["b"]) is None
    restart(3)
    assert [train(f"fold{fold}") for fold in range(3)] == ["a", "b", None]
    assert "resume risk" not in capsys.readouterr().err


def test_an_ambiguous_match_is_reported_and_not_resumed(restart, capsys):
    train(saves=["a"], finish=True)
    train(saves=["b"])
    restart(2)
    assert train() is None
    assert "without reading b" in capsys.readouterr().err


def test_a_checkpoint_that_another_node_lacks_is_reported_as_such(restart, monkeypatch, capsys):
    train(saves=["5"])
    restart(2)
    monkeypatch.setattr(source, "_gather", lambda value, **_: [value, None])
    assert train() is None
    assert "Not every node sees it" in capsys.readouterr().err


def test_the_users_choice_is_respected(restart):
    train(saves=["5", "10"], requested="pretrained")
    restart(2)
    assert train(requested="pretrained") == "10"
    restart(3)
    assert train(requested="5") is None
    restart(4, resume="never")
    assert train() is None
    restart(5)
    assert train(model="wider") is None


def continue_unasked(monkeypatch, tmp_path):
    monkeypatch.setenv(env.RUN_DIR, str(tmp_path))
    (mark := RunFolder(tmp_path).auto_resume_marker).touch()
    return mark


@pytest.mark.parametrize("edit", [{"lr": 0.2}, {"adam": {"betas": (0.8, 0.9)}}, {"model": "wider"}])
def test_other_settings_end_a_run_that_continues_unasked(restart, monkeypatch, tmp_path, capsys, edit):
    """The rank reports it and waits to be killed. The exception is the last resort."""
    reported = []
    monkeypatch.setattr(results, "time", SimpleNamespace(sleep=lambda _: reported.extend(capsys.readouterr())))
    train(saves=["5"], **(before := {"lr": 0.1, "adam": {"betas": (0.9, 0.9)}}))
    restart(2)
    mark = continue_unasked(monkeypatch, tmp_path)
    with pytest.raises(ResumeRiskError, match="another training"):
        train(**before | edit)
    assert ", not " in mark.read_text()
    assert "resume risk [another-training]" in "".join(reported)


def test_what_changes_by_itself_is_no_edit(restart, monkeypatch, tmp_path, capsys):
    def incidental(n):
        return {"seed": n, "run_name": "ab"[n], "note": f"10-15-0{n}", "data": f"/tmp/{n}", "slurm_job_id": n}

    train(saves=["5"], **incidental(0))
    restart(2)
    mark = continue_unasked(monkeypatch, tmp_path)
    assert (train(**incidental(1)), mark.exists(), "warning" in capsys.readouterr().err) == ("5", False, False)
    assert settings.of_arguments({"hub_token": "secret", "apiKey": {"password": "secret"}}) == {}


def test_what_follows_the_machine_is_no_edit_but_what_defines_the_training_is():
    machine = {"hostname": "gpu07", "master_addr": "node12", "jobid": 7, "gpus": 4, "num_cpus": 8, "nthreads": 2}
    machine |= {"bf16": True, "fp16": False, "tf32": True, "mixed_precision": "bf16", "dataloader_pin_memory": True}
    machine |= {"outdir": "run3", "wandb_run": "kqzwhx", "start_epoch": 3}
    defining = {"per_device_train_batch_size": 8, "max_tokens": 9, "hybrid": True, "grid": 3, "num_train_epochs": 2}
    assert settings.of_arguments(machine | defining).keys() == defining.keys()


@pytest.mark.parametrize("unasked", [False, True])
def test_the_next_trial_of_a_search_is_no_edit_of_the_interrupted_one(restart, monkeypatch, tmp_path, unasked):
    train(saves=["a"], lr=0.1, finish=True)
    train(saves=["b"], lr=0.2)
    restart(2)
    if unasked:
        continue_unasked(monkeypatch, tmp_path)
    assert train(lr=0.3) is None


def test_a_requested_resume_continues_with_other_settings_and_names_them_once(restart, capsys):
    train(saves=["5"], lr=0.1)
    for number in (2, 3):
        restart(number)
        assert train(lr=0.2) == "5"
    assert capsys.readouterr().err.count("no effect on its optimizer or weights: lr was 0.1, not 0.2") == 1


@pytest.mark.disables_hooks
def test_an_internal_error_does_not_break_training(restart, monkeypatch, capsys):
    restart(2)
    monkeypatch.setattr(call_matching, "match", lambda *_: 1 / 0)
    assert train(saves=["5"], finish=True) is None
    assert Path("5").exists()
    assert capsys.readouterr().err.count("automatic resume was disabled") == 1
