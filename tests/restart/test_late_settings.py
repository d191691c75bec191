"""Settings that are first read after step 1 stop a restart when they are edited. Polled files and data do not."""

import multiprocessing
from pathlib import Path

import pytest
import torch
from tests.restart.edited_jobs import in_shell, job, make, use
from tests.worker.hooked import install

from zrun.core.ipc.settings import RankSettings
from zrun.formats.inputs import record
from zrun.restart.inputs import hooks, recorder
from zrun.watch.rank.context import RankContext

__all__ = ["install", "job"]


@pytest.fixture
def begin_training(job, install):
    install(RankContext(0, 1, 1, RankSettings()), "polled-files")
    return lambda: torch.optim.Optimizer([torch.zeros(1)], {})


def train(job, steps, read):
    for step in range(steps):
        read(step)
        job.steps.append(step)


@pytest.mark.parametrize("name", ["control.json", "commands.txt", "../control.yaml"])
@pytest.mark.parametrize("first", [0, 3])
def test_a_polled_file_is_no_input(job, begin_training, name, first):
    make(name)
    begin_training()
    job.start(1, "--control=control.json")
    train(job, 9, lambda step: step % 5 == first and use(name))
    job.edit(name)
    job.restarts()
    use(name)  # the restart knows it before it polls again
    job.edit(name, "RATE = 3")
    job.restarts(3)


def test_settings_that_each_save_reads_again_remain_an_input(job, begin_training):
    begin_training()
    job.start()
    use("settings.yaml")
    train(job, 5, lambda _: use("settings.yaml"))
    job.edit("settings.yaml")
    job.stops("settings.yaml was edited")


def test_a_polled_file_is_no_input_even_if_the_set_up_has_read_it(job, begin_training):
    def poll(step):
        if step == 3:
            in_shell("echo 'RATE = 2' > settings.yaml")
        use("settings.yaml")

    job.start()
    use("settings.yaml")
    begin_training()
    train(job, 5, poll)
    job.edit("settings.yaml", "RATE = 3")
    job.restarts()


def test_settings_that_each_fold_reads_again_remain_an_input(job, begin_training):
    begin_training()
    job.start()
    for _ in range(3):
        use("settings.yaml")
        begin_training()
        train(job, 2, lambda _: None)
    job.edit("settings.yaml")
    job.stops("settings.yaml was edited")


def test_so_does_a_module_whose_text_is_read_at_each_step(job, begin_training):
    begin_training()
    job.start()
    train(job, 5, lambda _: Path("train.py").read_text())
    job.edit("train.py")
    job.stops("train.py was edited")


@pytest.mark.parametrize("batch_size", [1, 32])
def test_a_data_set_is_not_examined_and_hides_no_later_stage(job, monkeypatch, batch_size):
    samples = [f"data/{number}/sample.json" for number in range(20 * batch_size)]
    stages = ["stage-1.json", "stage-2.json"]
    make(*samples, *stages)
    job.start()
    job.steps.append(0)
    with monkeypatch.context() as patch:
        for number, name in enumerate(samples, 1):
            use(name)
            if number % batch_size == 0:
                job.steps.append(number)
            if len(job.steps) == 10:
                patch.setattr(recorder.InputRecorder, "note_unnamed_read", pytest.fail)
    train(job, 2, lambda step: use(stages[step]))
    job.outside()
    for name in samples:
        Path(name).unlink()
    job.restarts()
    job.edit(stages[1])
    job.stops("stage-2.json was edited", 3)


def test_a_helpers_output_and_a_file_that_is_used_up_are_no_inputs(job):
    make("queue/0.txt")
    job.start()
    job.steps.append(1)
    in_shell("echo 1 > score.json")
    use("score.json")
    use("queue/0.txt")
    in_shell("echo 2 > score.json; rm queue/0.txt")
    job.restarts()


@pytest.mark.forks
def test_a_later_epochs_worker_records_no_samples(job):
    job.start()
    job.steps.append(1)

    def work():
        hooks.steps.rank.detach_after_fork()
        use("settings.yaml")

    worker = multiprocessing.get_context("fork").Process(target=work)
    worker.start()
    worker.join()
    assert worker.exitcode == 0
    job.outside()
    assert "settings.yaml" not in (job.root / "run/node-a" / record.NAME).read_text()


def test_a_resume_that_reads_its_settings_after_the_restore_does_not_take_them_for_polled(job):
    job.start()
    use("settings.yaml")
    job.restarts()
    job.steps.append(1)
    use("settings.yaml")
    job.steps.append(2)
    use("settings.yaml")
    job.edit("settings.yaml")
    job.stops("settings.yaml was edited", 3)


def test_a_requested_resume_finds_no_edit_in_a_file_of_the_earlier_launch(job):
    make("launcher.pid")
    job.start()
    job.steps.append(1)
    use("launcher.pid")
    job.edit("launcher.pid")
    job.restarts(requested=2)
