"""A rank is refused for starting a launcher, so a command that only mentions one must not count."""

import pytest

from zrun.core.command.launcher_words import mentions_launcher, starts_launcher


@pytest.mark.parametrize(
    "command",
    [
        "torchrun --nproc-per-node 2 t.py",
        "/env/bin/python /env/bin/deepspeed t.py",
        "python3.11 -u -m torch.distributed.run t.py",
        "/bin/sh -c cd work && A=b/c timeout 2h accelerate launch t.py",
    ],
)
def test_a_launcher(command):
    assert starts_launcher(command.split())


@pytest.mark.parametrize(
    "command",
    [
        "python t.py --strategy deepspeed --lr 1",
        "python -m pip install deepspeed torch",
        "pkill -f torchrun x",
        "torchrun --help",
        "accelerate env",
        "srun -N 2 torchrun t.py",
    ],
)
def test_no_launcher_here(command):
    assert not starts_launcher(command.split())


def test_a_launcher_behind_another_program():
    assert mentions_launcher(["srun", "-N", "2", "bash", "-c", "torchrun t.py"])
