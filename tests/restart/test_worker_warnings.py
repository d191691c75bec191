"""In a task of srun, Slurm's warning of the time limit reaches every process, and ends no worker of a loader."""

import subprocess
import sys

import pytest

SCRIPT = """
import multiprocessing, os, signal, sys, torch

def blocked_signals():
    return signal.pthread_sigmask(signal.SIG_BLOCK, ())

class Masks:
    def __len__(self):
        return 8

    def __getitem__(self, _):
        return len(blocked_signals())

if __name__ == "__main__":
    from zrun.core.hooks import patches
    from zrun.restart.loader_signals import hooks
    from zrun.watch.rank.context import current_rank

    os.environ["ZRUN_TASK"] = "1"
    hooks.install(patches.acquire("loader-signals"), current_rank())
    hooks.install_fork_server(patches.acquire("fork-server-signals"), current_rank())
    multiprocessing.set_start_method(sys.argv[1])
    signal.signal(signal.SIGUSR1, lambda *_: print("warned", flush=True))

    batches = iter(torch.utils.data.DataLoader(Masks(), None, num_workers=1))
    os.killpg(0, signal.SIGUSR1)  # while the worker starts
    assert next(batches) == 0
    os.killpg(0, signal.SIGUSR1)
    assert list(batches) == [0] * 7
    with multiprocessing.Pool(1) as pool:
        assert pool.apply(blocked_signals) == blocked_signals() == set()
"""


@pytest.mark.parametrize("method", ["forkserver", pytest.param("spawn", marks=pytest.mark.long)])
def test_a_worker_that_is_not_forked_outlasts_the_warning_and_other_children_keep_their_signals(tmp_path, method):
    (tmp_path / "train.py").write_text(SCRIPT)
    command = [sys.executable, str(tmp_path / "train.py"), method]
    ended = subprocess.run(command, capture_output=True, text=True, start_new_session=True, timeout=120, check=False)
    assert (ended.returncode, ended.stdout) == (0, "warned\n" * 2), ended.stderr
