"""The reports of a plain loop's own saves."""

import gc
import io
import json
import runpy
import weakref
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp
from tests.support.restart.attempts import announced
from tests.support.restart.handover import parse
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.ipc.events import RankEventKind
from zrun.restart.script_saves import hooks, restart_args
from zrun.restart.script_saves.announcements import announcer
from zrun.restart.script_saves.handover import Option
from zrun.restart.script_saves.options import resume_names
from zrun.watch.rank import script_handlers
from zrun.watch.script_hooks import script_hooks_of
from zrun.watch.steps.training import training_of

__all__ = ["install", "parse", "start"]


@pytest.mark.parametrize("handler", [False, True])
def test_a_plain_loops_save_is_reported_once_training_has_continued(start, monkeypatch, handler):
    monkeypatch.setattr(script_handlers, "scripts_handler", lambda _: handler)
    attempt = start(1).train(3).save()
    assert announced(attempt) == []
    assert announced(attempt.train(2)) == [3]
    assert attempt.of(RankEventKind.SCRIPT_SAVED, "path") == [str(Path.cwd() / "last.pt")]
    assert (attempt.of(RankEventKind.SCRIPT_SAVED, "seconds") == [0]) == handler


@pytest.mark.parametrize("whole", [True, False])
def test_a_last_save_is_reported_at_the_exit_if_it_is_whole(start, monkeypatch, whole):
    at_exit = []
    monkeypatch.setattr(announcer.atexit, "register", at_exit.append)
    attempt = start(1)
    monkeypatch.setattr(announcer.atexit, "register", bool)
    attempt.train(3).save()
    if not whole:
        with Path("last.pt").open("r+b") as file:
            file.truncate(100)
    at_exit[-1]()
    assert announced(attempt) == [3] * whole


@pytest.mark.parametrize(("is_whole", "steps"), [(True, [3, 6]), (False, [3])])
def test_a_save_that_has_replaced_the_reported_one_is_reported_before_an_error(start, is_whole, steps):
    attempt = start(1).train(3).save("epoch-1.pt").train(3).save("epoch-2.pt")
    Path("epoch-1.pt").unlink()
    if not is_whole:
        with Path("epoch-2.pt").open("r+b") as file:
            file.truncate(100)

    for listener in script_hooks_of(attempt.rank).error_callbacks:
        listener(ValueError())
    assert announced(attempt) == steps


def test_a_copy_of_the_best_model_is_not_what_a_restart_uses(start):
    attempt = start(1).train(3).save().train(2).save("best.pt").train(2)
    assert announced(attempt) == [3]
    second = start(2).train(2).save("other.pt")
    assert [f"{Path.cwd()}/last.pt," in what for what in second.of(RankEventKind.RESUME_RISK, "what")] == [True]


def test_a_best_model_that_replaces_only_its_own_copy_is_not_either(start):
    attempt = start(1).train(3).save().save("best.pt").train(2).save("best.pt").train(2)
    assert announced(attempt) == [3]


def test_the_first_best_model_after_a_resume_is_not_either(start):
    start(1).train(3).save().train(2)
    second = start(2).load().train(2).save("best.pt").train(2)
    assert announced(second) == []
    assert announced(second.save().train(2)) == [7]


def test_a_final_model_that_replaces_the_checkpoint_is_reported(start, monkeypatch):
    at_exit = []
    monkeypatch.setattr(announcer.atexit, "register", at_exit.append)
    attempt = start(1)
    monkeypatch.setattr(announcer.atexit, "register", bool)
    attempt.train(3).save().save("state.pt").train(3).save()
    at_exit[-1]()
    assert announced(attempt) == [3, 6]


SWITCH = ("--from_resume", {"type": int, "choices": (0, 1), "default": 0})
UNTRIED = " (untried)"


def terms(attempt, *keys):
    return list(zip(*(attempt.of(RankEventKind.SCRIPT_SAVED, key) for key in keys), strict=True))


@pytest.mark.parametrize(
    ("options", "words", "settings", "how", "arguments"),
    [
        ([SWITCH], [], {}, f"by setting its --from_resume{UNTRIED}", ""),
        ([SWITCH], ["--from_resume", "1"], {}, f"through the --from_resume that it is given{UNTRIED}", ""),
        ([SWITCH], [], {"resume": "never"}, "", "--from_resume 1"),
        ([SWITCH], [], {"restart_args": ["go={checkpoint}"]}, "by adding 'go={checkpoint}'" + UNTRIED, ""),
        ([("--resume-epoch", {"type": int})], [], {}, "", "--resume-epoch {step}"),
        ([("words", {"nargs": "*"})], ["lr=1"], {}, "", ""),
        ([("--resume", {"choices": ["weights", "all"]})], [], {}, "", ""),
        ([("--resume", {"nargs": 2})], [], {}, "", ""),
        ([("--resume", {"choices": ["never", "auto"]})], [], {"resume": "never"}, "", "--resume auto"),
    ],
)
def test_each_save_says_how_a_restart_resumes(start, parse, capsys, options, words, settings, how, arguments):
    attempt = start(1, **settings)
    parse(*options, words=words)
    attempt.train(2).save_all("step-2.pt").train(2).save_all("step-4.pt").train(2)
    assert terms(attempt, "resumable", "how") == [(bool(how), how)] * 2
    assert attempt.of(RankEventKind.SCRIPT_SAVED, "arguments") == [arguments] * 2
    assert capsys.readouterr().err == "", "the console has one line for this"


def test_a_save_without_the_optimizer_is_not_promised(start, parse):
    attempt = start(1)
    parse(SWITCH)
    assert terms(attempt.train(2).save().train(2), "resumable", "is_export") == [(False, True)]


def save_in_archive(attempt):
    with zipfile.ZipFile("agent.zip", "w") as archive:
        for name, part in (("net", attempt.model), ("optimizer", attempt.optimizers[0])):
            with archive.open(name, "w") as member:
                torch.save(part.state_dict(), member)
    return attempt


def test_a_save_into_an_archive_is_a_checkpoint(start):
    first = save_in_archive(start(1).train(2)).train(2)
    assert terms(first, "step", "path", "is_export") == [(2, str(Path.cwd() / "agent.zip"), False)]
    assert save_in_archive(start(2).train(2)).of(RankEventKind.RESUME_RISK, "code") == ["checkpoint-not-resumed"]


def test_a_save_into_memory_does_not_make_an_open_file_a_checkpoint(start):
    attempt = start(1).train(2)
    with Path("notes.zip").open("wb"):
        torch.save(attempt.model.state_dict(), io.BytesIO())
    assert announced(attempt.train(2)) == []


@pytest.mark.parametrize(("momentum", "lacks"), [(0.9, "the optimizer's state"), (0, "")])
def test_a_script_that_has_resumed_by_itself_is_known_to(start, momentum, lacks):
    start(1).train(2).save().train(2)
    second = start(2).load()
    second.optimizers[0].param_groups[0]["momentum"] = momentum
    second.train(2).save().train(2)
    assert terms(second, "resumable", "lacks") == [(True, lacks)]
    assert second.of(RankEventKind.PROTECTION, "has_loaded") == [True]


def test_zruns_own_restore_does_not_show_that_the_script_can_resume(start):
    start(1).train(2).save_all().train(2)
    second = start(2)
    hooks.current().resumed_elsewhere()
    assert terms(second.train(2).save_all().train(2), "resumable") == [(False,)]


def test_a_restart_that_has_loaded_nothing_says_so(start):
    start(1).train(2)
    assert start(2).train(2).of(RankEventKind.PROTECTION, "has_loaded") == [False]


def test_the_files_that_a_session_has_not_read_do_not_show_that_it_has_started_over(start):
    start(1).train(2)
    training = training_of(start(2).rank)
    training.use_session()
    assert training.protection_reporter.has_loaded() is None


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("# cfg.trainer.resume_from\nfound = guess()", "trainer.resume_from"),
        ("# @click.option('--resume-path')\nfound = guess()", "resume-path"),
        ("def main(do_resume=0): return guess()\nfound = main()", "do_resume"),
        ("found = guess()", ""),
    ],
)
def test_the_advice_names_the_setting_of_another_parser(tmp_path, source, expected):
    (script := tmp_path / "train.py").write_text(source)
    variables = {"guess": resume_names.guess_setting}
    with ThreadPoolExecutor() as pool:  # this file must not be on the stack
        assert pool.submit(runpy.run_path, str(script), variables).result()["found"] == expected


def test_restart_args_are_not_dropped_without_a_word(start):
    attempt = start(1, restart_args=["--resume"], resume="never")
    assert restart_args.extra_arguments(attempt.rank) == []
    assert "checkpoint.resume is never" in attempt.of(RankEventKind.WARNING, "message")[0]


@pytest.mark.parametrize(("folder", "steps"), [("tmp.krALHLniKV", [3]), ("tmp-checkpoint-3", [])])
def test_a_temporary_working_directory_is_no_save_in_progress(start, folder, steps):
    Path(folder).mkdir()
    assert announced(start(1).train(3).save(f"{folder}/last.pt").train(2)) == steps


def test_the_advice_does_not_keep_the_scripts_model_alive():
    """A process that the script forks later would free the model's process group, and hang."""

    def train():
        model = set()
        resume_names.guess_setting()
        return weakref.ref(model)

    gc.disable()
    try:
        assert train()() is None
    finally:
        gc.enable()


@pytest.mark.parametrize(("loaded", "is_origin"), [("G_24.pth", True), ("pretrained.pth", False)])
def test_a_checkpoint_from_before_the_job_is_reported_as_its_origin(start, loaded, is_origin):
    torch.save({}, loaded)
    attempt = start(1).load(loaded).train(3).save("G_27.pth").train(2)
    assert terms(attempt, "origin") == [(str(Path.cwd() / loaded) * is_origin,)]


def test_the_jobs_own_files_and_missing_ones_are_no_origin(start):
    first = start(1)
    with pytest.raises(FileNotFoundError):
        first.load("G_1.pth")
    first.save("G_0.pth").load("G_0.pth").train(3).save("G_3.pth").train(2)
    second = start(2).load("G_3.pth").train(3).save("G_6.pth").train(2)
    assert terms(first, "origin") == terms(second, "origin") == [("",)]


@pytest.mark.parametrize(("other", "named"), [("rank-1.pt", "step-3"), ("rng-1.pt", "step-3/rank-0.pt")])
def test_a_save_with_a_shard_from_each_rank_is_named_by_its_folder(start, other, named):
    Path("step-3").mkdir()
    attempt = start(1).train(3).save("step-3/rank-0.pt")
    attempt.rank.world_size = 2
    ledger = hooks.current().ledger
    entry = ledger.read()[-1] | {"rank": 1, "path": str(Path.cwd() / "step-3" / other)}
    with (ledger.node_dir / "saved-work.jsonl").open("a") as file:
        file.write(f"\n{json.dumps(entry)}")
    assert terms(attempt.train(2), "path") == [(str(Path.cwd() / named),)]


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_a_distributed_checkpoint_is_named_by_its_folder(start):
    attempt = start(1).train(3)
    dcp.save(attempt.model.state_dict(), checkpoint_id="step-3")
    assert terms(attempt.train(2), "path") == [(str(Path.cwd() / "step-3"),)]


@pytest.mark.parametrize(
    ("names", "guess"),
    [
        (["--load_weights"], "--load_weights {checkpoint}"),
        (["--checkpoint-dir", "--init-from"], "--init-from {checkpoint}"),
        (["--save_checkpoint", "--output_weights", "--gradient_checkpointing", "--download"], ""),
    ],
)
def test_an_option_that_may_load_a_save_is_suggested_but_never_filled_in(start, parse, names, guess):
    start(1).train(3).save().train(2)
    start(2)
    assert parse(*((name, {}) for name in names)) is None
    assert hooks.installed_tracker().handover.suggested_restart_args == guess


@pytest.mark.parametrize(("folder", "value"), [("out", "out/model-4.pt"), ("step-{step}", "step-4")])
def test_a_save_reports_the_value_that_a_restart_gets_for_the_placeholder(start, folder, value):
    Path("out").mkdir()
    attempt = start(1)
    hooks.installed_tracker().handover.suggested_restart_args = "--load {checkpoint}"
    for step in (2, 4):
        attempt.train(2)
        place = Path(folder.format(step=step))
        place.mkdir(exist_ok=True)
        torch.save(attempt.model.state_dict(), place / f"model-{step}.pt")
        torch.save(attempt.optimizers[0].state_dict(), place / f"optimizer-{step}.pt")
    reported = attempt.train(2).of(RankEventKind.SCRIPT_SAVED, "checkpoint")[-1]
    start(2)
    assert reported == hooks.installed_tracker().handover.newest.path == str(Path.cwd() / value)


@pytest.mark.parametrize(("option", "values"), [(None, ["2.pt", "4.pt", "6.pt"]), ("--resume", [""] * 3)])
def test_the_value_is_a_file_of_a_shared_folder_and_is_looked_up_only_for_advice(start, option, values):
    attempt = start(1)
    handover = hooks.installed_tracker().handover
    handover.suggested_restart_args = "--load {checkpoint}"
    handover.option = option and Option(option, is_set=False)
    for step in (2, 4, 6):
        attempt.train(2)
        Path("checkpoints").mkdir(exist_ok=True)
        state = {"model": attempt.model.state_dict(), "optimizer": attempt.optimizers[0].state_dict()}
        torch.save(state, f"checkpoints/{step}.pt")
    assert [Path(value).name for value in attempt.train(2).of(RankEventKind.SCRIPT_SAVED, "checkpoint")] == values
