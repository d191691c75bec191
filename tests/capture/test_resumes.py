"""What a captured loop does about edits, the script's own checkpoints, stops, and the script's needs."""

import json
import re
import shlex
import signal
import time

import pytest
import torch
from tests.capture.attempts import KILLED, SAVED
from tests.support.capture.scripts import own_resume, script
from tests.worker.stage import until

from zrun.core.ipc.heartbeat import StopKind

pytestmark = pytest.mark.long


def test_the_scripts_option_is_left_empty_for_a_resume_and_filled_in_after_a_refusal(make_loop):
    job = make_loop(own_resume())
    assert job.kill_and_resume() is None
    assert "restarting with" not in job.attempts[1].err()

    job = make_loop(own_resume(prologue="model[0].weight.data.mul_(0.5)"))
    job.attempt(KILLED)
    job.change(committed=SAVED)
    assert job.attempt().code == 1
    last = job.attempt()
    assert (last.code, last.resumed_at) == (0, 20), last.story()
    assert "restarting with --resume" in last.err()


OTHER_DRAWS = "torch.rand(1 + ('KILL_AT' in os.environ))"


def test_other_random_numbers_are_refused_if_the_script_has_a_checkpoint(make_loop):
    job = make_loop(own_resume(after=OTHER_DRAWS))
    job.attempt(KILLED)
    second = job.attempt()
    assert second.code == 1
    assert second.risks == [
        "loop-not-captured: zrun does not resume this loop: step 26 has other random numbers than before"
    ]


def test_other_random_numbers_end_a_strict_job_which_can_then_go_on_without_that(make_loop):
    job = make_loop(script(before=OTHER_DRAWS))
    job.change(strict=True)
    job.attempt(KILLED)
    second = job.attempt()
    assert (second.code, second.heartbeat().read().completed_step) == (1, SAVED + 1)
    job.change(strict=False)
    last = job.attempt()
    assert (last.code, last.resumed_at) == (0, SAVED), last.story()


def test_a_much_newer_checkpoint_of_the_script_wins_and_the_loop_is_captured_anew(make_loop):
    hurry = "import fault, zrun.capture.resuming.choice as choice; choice.WORTH_REPEATING_S = 0"
    job = make_loop(own_resume().replace("range(4)", "range(9)").replace("import fault", hurry))
    job.change(save_every_steps=35)
    job.attempt(kill_at=62)
    second = job.attempt()
    assert any("it is of step 35, and the script has saved step 60" in risk for risk in second.risks)
    assert job.attempt(kill_at=74).resumed_at == 60
    last = job.attempt()
    assert (last.code, last.resumed_at) == (0, 71), last.story()


LOADS_ITS_EPOCH = script(
    set_up="""
    first = 0
    if os.path.exists("last.pt"):
        weights = torch.load("last.pt")
        first = weights.pop("epoch")
        model.load_state_dict(weights)
    """,
    epilogue="torch.save({'epoch': epoch + 1, **model.state_dict()}, 'last.pt')",
)


def test_a_script_that_has_loaded_a_later_epoch_by_itself_goes_back_to_the_saved_one(make_loop):
    job = make_loop(LOADS_ITS_EPOCH.replace("range(4)", "range(first, 7)"))
    job.attempt(kill_at=33)
    last = job.attempt()
    assert (last.code, last.resumed_at, last.risks, job.differences()) == (0, SAVED, [], []), last.story()


def test_a_script_whose_epochs_cannot_be_wound_back_is_captured_anew(make_loop):
    job = make_loop(LOADS_ITS_EPOCH.replace("range(4)", "list(range(first, 7))"))
    job.attempt(kill_at=33)
    assert "a checkpoint of its own that is newer" in job.attempt().risks[0]
    assert job.attempt().code == 0
    assert list(job.work.glob("run/checkpoints/step-*"))


def test_a_refused_resume_runs_no_more_of_the_script(make_loop):
    text = script(prologue="model[0].weight.data.mul_(0.5)")
    job = make_loop(text.replace("\nmain()", "\ntry:\n    main()\nfinally:\n    open('cleaned', 'w')"))
    job.attempt(KILLED)
    assert job.attempt().code == 1
    assert not (job.work / "cleaned").exists()


def test_a_restart_without_a_state_trains_at_once(make_loop):
    job = make_loop(script())
    job.attempt(KILLED)
    for checkpoint in (job.work / "run" / "checkpoints").glob("step-*/*"):
        checkpoint.unlink()
    last = job.attempt()
    assert (last.code, last.resumed_at, job.differences()) == (0, 0, []), last.story()


@pytest.mark.parametrize(
    ("change", "named"),
    [
        (lambda job: job.edit("step += 1", "step += 2"), "was edited"),
        (lambda job: setattr(job, "arguments", ("train.py", "--note", "new")), "arguments have changed"),
    ],
)
def test_other_loops_or_arguments_are_refused_before_the_script_runs(make_loop, change, named):
    job = make_loop(script())
    job.attempt(KILLED)
    change(job)
    last = job.attempt()
    assert (last.code, last.resumed_at) == (0, 0)
    assert any(named in risk for risk in last.risks)


def test_an_edit_elsewhere_is_named_if_the_resume_undoes_it_and_can_be_kept(make_loop):
    text = script(set_up="noise = 0.0; note = int(os.environ.get('NOTE', 1))", before="x = x + noise", result="note")
    job = make_loop(text)
    job.attempt(KILLED)
    job.edit("noise = 0.0", "\n\n    noise = 0.5")
    second = job.attempt(kill_at=KILLED + 1, NOTE="2")
    assert (second.code, second.resumed_at) == (-signal.SIGKILL, SAVED), second.story()
    assert "gives main.noise, main.note their saved values" in second.warnings[0].replace(" and ", ", ", 1)
    job.change(transient=["note"])
    assert job.attempt(NOTE="2").code == 0
    assert torch.load(job.work / "result.pt")[1] == 2


def test_settings_and_data_that_the_resume_undoes_are_named_at_any_depth(make_loop):
    set_up = """
    note = int(os.environ.get("NOTE", 1))
    cfg = {"loss": {"weight": note, "phases": [note, 9]}}
    data.rows[7] *= note
    history = []
    """
    job = make_loop(script(set_up=set_up, after="history.append(step)", result="cfg, history"))
    job.attempt(KILLED)
    (warning,) = job.attempt(NOTE="2").warnings
    named = set(re.findall(r"main\.[^\s,]+", warning))
    assert named == {"main.cfg[loss][weight]", "main.cfg[loss][phases]", "main.loader.dataset.rows"}


def test_another_number_of_ranks_is_refused_before_the_script_runs(make_loop):
    job = make_loop(script())
    job.attempt(KILLED)
    job.ranks = 2
    last = job.attempt()
    assert (last.code, last.resumed_at) == (0, 0)
    assert any("ranks has changed from 1 to 2" in risk for risk in last.risks)


def test_a_flag_that_a_signal_has_set_is_not_restored(make_loop):
    set_up = """
    asked = False
    def on_signal(*_):
        nonlocal asked
        asked = True
    signal.signal(signal.SIGUSR1, on_signal)
    """
    after = "if step == 23 and 'KILL_AT' in os.environ: signal.raise_signal(signal.SIGUSR1)"
    assert make_loop(script(set_up=set_up, after=after, result="asked")).kill_and_resume() is None


def test_models_are_freed_once_the_script_has_left_its_loop(make_loop):
    text = script(result="0").replace(
        "    torch.save(",
        "    import gc; old = weakref.ref(model); del model, optimizer, loss; gc.collect(); assert old() is None; return\n"
        "    torch.save(",
    )
    attempt = make_loop(text).attempt()
    assert attempt.code == 0, attempt.story()


def test_a_header_is_followed_into_another_module(make_loop):
    budget = """
    class Budget:
        left = 33
        def spend(self):
            self.left -= 1
        def steps(self):
            return min(10, self.left)
    """
    set_up = "from limits import Budget; budget = Budget(); budget.spend()"
    text = script(set_up=set_up, header="row in range(budget.steps())", before="x = data.rows[row]; budget.spend()")
    assert "changes main.budget.left" in make_loop(text, {"limits.py": budget}).attempt().risks[0]


LIBRARY = {
    "site-packages/augment/__init__.py": """
    from augment.noise import draw

    def counter():
        calls = 0
        def count():
            nonlocal calls
            calls += 1
            return calls
        return count
    """,
    "site-packages/augment/noise.py": """
    import random, types
    _state = types.SimpleNamespace(generator=random.Random(0))
    _formats = {}

    def draw():
        return _state.generator.random()

    def register(name):
        _formats[name] = draw
    """,
}
WITH_LIBRARY = "import sys; sys.path.append(os.path.abspath('site-packages')); import augment"


def test_a_library_that_keeps_a_generator_is_refused_unless_that_is_exempt(make_loop):
    job = make_loop(script(set_up=WITH_LIBRARY, epilogue="data.scale += augment.draw()"), LIBRARY)
    assert "augment.noise._state.generator belongs to a library" in job.attempt().risks[0]
    job = make_loop(job.files["train.py"], LIBRARY)
    job.change(transient=["augment.*"])
    assert job.attempt().risks == []


@pytest.mark.parametrize("module", ["coach", "school.train"])
def test_an_installed_module_that_runs_with_m_is_the_scripts_code(make_loop, module):
    """The epochs are in the started module or in its package, and the steps in another package."""
    steps = """
    import torch

    def fit(model, optimizer):
        for _ in range(10):
            model(torch.randn(4, 3)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    """
    epochs = """
    import fault, torch, gym_loops

    def main():
        torch.manual_seed(0)
        model = torch.nn.Linear(3, 1)
        optimizer = torch.optim.Adam(model.parameters())
        for epoch in range(4):
            gym_loops.fit(model, optimizer)
        torch.save(model.state_dict(), "result.pt")

    if __name__ == "__main__":
        main()
    """
    files = {"gym_loops.py": steps, "coach.py": epochs, "school/__init__.py": "", "school/epochs.py": epochs}
    files["school/train.py"] = "from school.epochs import main\nmain()"
    files["installed.dist-info/RECORD"] = "\n".join(files)
    assert make_loop("", files, arguments=("-m", module)).kill_and_resume() is None


def test_a_refusal_names_a_short_setting_that_exempts_the_value(make_loop):
    set_up = """
    import hashlib
    settings = types.SimpleNamespace(digests=[hashlib.md5()])
    for name in ("mandatory_fields", "compiled_mapping", "validator_of_schemas", "sanitizer"):
        settings = types.SimpleNamespace(**{name: settings})
    """
    text = script(set_up=set_up, after="assert settings")
    (risk,) = make_loop(text).attempt().risks
    assert "main.settings.*.mandatory_fields.digests[0] is a" in risk
    (setting,) = shlex.split(risk.partition("--set ")[2])
    job = make_loop(text)
    job.change(transient=[setting.removeprefix("checkpoint.transient=")])
    assert job.kill_and_resume() is None


def test_the_closure_of_a_library_is_restored_and_its_registry_may_grow(make_loop):
    set_up = f"{WITH_LIBRARY}; count = augment.counter()"
    text = script(set_up=set_up, epilogue="count(); augment.noise.register(str(epoch))", result="count()")
    assert make_loop(text, LIBRARY).kill_and_resume() is None


def test_a_prologue_that_writes_a_file_is_named_while_the_job_is_healthy(make_loop):
    text = script(prologue="torch.save(model.state_dict(), f'start{epoch}.pt')", epilogue="torch.save(0, 'end.pt')")
    (warning,) = make_loop(text).attempt().warnings
    assert "start1.pt, so zrun would refuse" in warning


def test_what_the_set_up_replaces_or_deletes_is_put_back(make_loop):
    set_up = """
    import shutil
    shutil.rmtree("out", ignore_errors=True); os.mkdir("out")
    torch.save(model.state_dict(), "best.pt")
    """
    epilogue = """
    torch.save(model.state_dict(), f"out/{epoch}.pt")
    with open("out/log.txt", "a") as log: print(step, file=log)
    if epoch == 1: torch.save(model.state_dict(), "best.pt")
    """
    assert make_loop(script(set_up=set_up, epilogue=epilogue)).kill_and_resume() is None


def test_a_set_up_that_leaves_if_its_output_exists_resumes_with_the_same_files(make_loop):
    set_up = """
    if os.path.exists("out"): raise SystemExit
    os.mkdir("out"); log = open("out/log.txt", "w"); torch.save(model.state_dict(), "out/best.pt")
    """
    epilogue = "if epoch == 1: torch.save(model.state_dict(), 'out/best.pt')"
    job = make_loop(script(set_up=set_up, after="print(step, file=log, flush=True)", epilogue=epilogue))
    job.attempt(KILLED)
    second = job.attempt(ZRUN_RESTART_CAUSE="incident 1: crash")
    assert [note["code"] for note in second.notes("last-words")][-1:] == ["set-up-retried"], second.story()
    third = job.attempt(ZRUN_RESTART_CAUSE="incident 2: refusal")
    assert (third.code, third.resumed_at, third.risks, job.differences()) == (0, SAVED, [], []), third.story()


def test_what_the_loop_has_deleted_after_the_state_can_be_deleted_again(make_loop):
    epilogue = """
    os.makedirs(str(epoch), exist_ok=True); torch.save(step, f"{epoch}/a.pt"); torch.save(step, f"{epoch}.pt")
    if epoch: import shutil; shutil.rmtree(str(epoch - 1)); os.remove(f"{epoch - 1}.pt")
    """
    assert make_loop(script(epilogue=epilogue)).kill_and_resume(kill_at=33) is None


@pytest.mark.parametrize(
    ("epilogue", "refusal"),
    [
        ("if epoch: data.scale += torch.load('a.pt') / 99\ntorch.save(step, 'a.pt')", "the loop reads"),
        ("torch.save(step, 'a.pt')\ndata.scale += torch.load('a.pt') / 99", None),
        ("try: open('sign')\nexcept OSError: open('sign', 'w').close(); os.remove('sign')", None),
        ("os.mkdir(str(epoch)); torch.save(step, f'{epoch}/a.pt')", "the loop fails at"),
    ],
)
def test_a_file_that_is_ahead_of_the_state_is_refused_until_it_is_written_again(make_loop, epilogue, refusal):
    job = make_loop(script(epilogue=epilogue))
    job.attempt(kill_at=33)
    second = job.attempt()
    if refusal is None:
        assert (second.code, second.resumed_at, job.differences()) == (0, SAVED, []), second.story()
    else:
        assert refusal in second.risks[0]


def test_a_second_training_is_refused(make_loop):
    attempt = make_loop(f"{script()}main()\n").attempt()
    assert attempt.code == 0
    assert "trains outside the loop" in attempt.risks[0]
    assert "transient" not in str(attempt.notes("resume-risk")), "no variable is the cause"


def test_a_script_with_a_trace_function_keeps_it_and_is_not_saved(make_loop):
    text = script(
        set_up="import sys; sys.settrace(lambda *_: None)", after="assert sys.gettrace().__name__ == '<lambda>'"
    )
    job = make_loop(text)
    assert job.attempt().code == 0
    assert not list(job.work.glob("run/checkpoints/step-*"))


def test_without_the_setting_nothing_is_imported(make_loop):
    job = make_loop(script(after="import sys; assert not [name for name in sys.modules if 'training.loops' in name]"))
    job.change(capture_loop=False)
    assert job.attempt().code == 0


def test_large_data_is_neither_saved_nor_trusted(make_loop):
    set_up = "tokens = [[row, 2, 3] for row in range(200_000)]; tokens[777][0] = int('KILL_AT' in os.environ)"
    job = make_loop(script(set_up=set_up, before="x = x + tokens[step][1]"))
    job.attempt(KILLED)
    assert sum(file.stat().st_size for file in job.work.glob("run/checkpoints/step-*/*")) < 500_000
    assert "main.tokens differs" in job.attempt().risks[0]


def stop(job, step, *, number=0):
    """Ask for a stop after `step`, while the script waits in that step. Return the attempt and its steps."""
    attempt = job.start()
    until("the script waits", (job.work / "waiting").exists)
    for rank in range(job.ranks):
        attempt.heartbeat(rank).write_order(StopKind.STOP, 1, step, 1, time.time() + 120, signal=number)
    (job.work / "waiting").unlink()
    assert attempt.ranks_started.wait() == 0, attempt.story()
    return [note["step"] for note in attempt.notes("stopped-at")], attempt.heartbeat().read().completed_step


def waits_in(step):
    return (
        f"if step == {step - 1} and os.environ.get('ZRUN_ATTEMPT') == '1':\n"
        "                open('waiting', 'w').close()\n"
        "                while os.path.exists('waiting'): time.sleep(0.01)"
    )


@pytest.mark.parametrize(
    ("step", "number", "saved", "trained"),
    [
        pytest.param(13, 0, [13], 16, id="three more steps"),
        pytest.param(10, 0, [11], 14, id="at the end of an epoch"),
        pytest.param(13, signal.SIGTERM, [13, 22], 25, id="a preemption waits for the script's save"),
    ],
)
def test_a_stop_saves_and_leaves_steps_to_compare(make_loop, step, number, saved, trained):
    job = make_loop(own_resume(after=waits_in(step)))
    job.change(save_every_steps=1000)
    assert stop(job, step, number=number) == (saved, trained)
    last = job.attempt()
    assert (last.code, last.resumed_at, job.differences()) == (0, saved[-1], []), last.story()
    assert "3 repeated steps agree" in last.err()


def test_a_preemption_of_two_ranks_saves_after_rank_zeros_own_save_and_resumes_exactly(make_loop):
    text = own_resume(after=waits_in(13).replace("== '1':", "== '1' and os.environ['RANK'] == '0':"))
    wrap = "torch.distributed.init_process_group('gloo'); model = nn.parallel.DistributedDataParallel(model)"
    text = text.replace("    data = Rows()", f"    {wrap}; torch.manual_seed(int(os.environ['RANK'])); data = Rows()")
    text = text.replace("torch.save({", "os.environ['RANK'] == '0' and torch.save({")
    job = make_loop(text.replace('"result.pt"', "f\"result{os.environ['RANK']}.pt\""), ranks=2)
    job.change(save_every_steps=1000)
    assert stop(job, 13, number=signal.SIGTERM) == ([13, 22], 25)
    last = job.attempt()
    assert (last.code, last.resumed_at, last.risks, job.differences()) == (0, 22, [], []), last.story()


def test_the_step_before_a_recurring_exception_is_saved(make_loop):
    job = make_loop(script(after="assert step < 17"))
    job.change(save_at=16)
    assert job.attempt().code == 1
    (manifest,) = job.work.glob("run/checkpoints/step-*/manifest.json")
    assert json.loads(manifest.read_text())["step"] == 16


def test_a_log_that_the_set_up_deletes_gets_no_row_twice(make_loop):
    set_up = "import shutil; shutil.rmtree('out', ignore_errors=True); os.mkdir('out')"
    after = "with open('out/log.txt', 'a') as log: print(step, file=log)"
    assert make_loop(script(set_up=set_up, after=after)).kill_and_resume() is None


def test_a_log_that_gets_rows_twice_is_named(make_loop):
    job = make_loop(script(after="with open('log.txt', 'a') as log: print(step, file=log)"))
    job.attempt(KILLED)
    assert re.search(r"may appear twice in \S+/log.txt", job.attempt().err())


def test_listing_a_folder_that_is_ahead_gets_a_warning(make_loop):
    after = "if step == 26: open(f'out/{len(os.listdir(\"out\"))}.txt', 'w').close()"
    job = make_loop(script(set_up="os.makedirs('out', exist_ok=True)", after=after))
    job.attempt(KILLED)
    (warning,) = job.attempt().warnings
    assert "where 0.txt was created after zrun's state" in warning


def test_a_new_file_of_a_repeated_prologue_is_named(make_loop):
    job = make_loop(script(prologue="open(f'{model[0].bias[0].item()}.txt', 'w').close()"))
    job.attempt(KILLED)
    assert any("has run again with later weights, and has written" in one for one in job.attempt().warnings)


def test_a_seed_from_the_clock_is_restored_and_named(make_loop):
    set_up = "started = time.time_ns(); name = f'run {started}'"
    job = make_loop(script(set_up=set_up, result="name == f'run {started}'"))
    assert job.kill_and_resume() is None
    (warning,) = job.attempts[1].warnings
    assert "main.started" in warning
