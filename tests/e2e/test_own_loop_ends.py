"""How an unedited loop ends behind zrun, on default settings."""

import pytest
from tests.e2e.conftest import SCRIPTS
from tests.support.e2e.takeover import folder
from tests.support.servers import free_ports

__all__ = ["folder"]

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.cold, pytest.mark.timeout(600)]

LAUNCH = f"torchrun --standalone --nproc-per-node 2 {SCRIPTS / 'unedited/two_files.py'}"


def test_a_job_starts_over_if_its_first_checkpoint_lacks_a_file(folder):
    output = folder.ends(*LAUNCH.split(), "cut-off")
    assert [attempt["first_step"] for attempt in folder.verdict["attempts"]] == [1, None, 1]
    assert f"without reading {folder.folder}/out/step-5, which" in output
    assert "may have been cut off" in output


def preempt_before_the_end(folder, *words):
    command = folder.type(*words)
    folder.reaches("paused")
    command.terminate()
    folder.until("the wait for a save", lambda: "SIGTERM waits" in folder.output(), 60)
    folder.write("go", "")
    return folder.finish()


def test_a_script_that_finishes_during_the_wait_for_its_save_is_not_requeued(folder):
    assert preempt_before_the_end(folder, *LAUNCH.split(), "pause") == 0
    assert folder.verdict["state"] == "SUCCEEDED"


def test_nor_is_it_on_a_further_node(folder):
    launch = f"torchrun --nnodes 2 --master-addr 127.0.0.1 --master-port {free_ports(1)[0]}".split()
    script = SCRIPTS / "unedited/two_files.py"
    commands = [folder.type(*launch, f"--node-rank={node}", script, "pause") for node in (0, 1)]
    folder.reaches("paused")
    for command in commands:
        command.terminate()
    folder.until("the wait for a save", lambda: "SIGTERM waits" in folder.output(1), 60)
    folder.write("go", "")
    assert [command.wait(120) for command in commands] == [0, 0]


def test_the_rest_of_such_a_command_is_still_preempted(folder):
    folder.write("hold-two", "")
    folder.write("run.sh", f"{LAUNCH} pause\ntorchrun --standalone stage.py two\n")
    assert preempt_before_the_end(folder, "bash", "run.sh") == 105
    folder.take_stages()
    (folder.folder / "hold-two").unlink()
    folder.ends("bash", "run.sh")
    assert folder.stages == ["two"]


def test_the_exit_of_a_single_process_is_shown_with_its_condition(folder):
    folder.write("train.py", "import sys\nloss = 11\nif loss > 10:\n    sys.exit(3)\n")
    assert "exited under `if loss > 10` (train.py:3)" in folder.ends("python", "train.py", status=3)
