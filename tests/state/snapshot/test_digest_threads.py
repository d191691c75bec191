"""The threads that seal a snapshot leave the training its cores."""

import threading

import torch

from zrun.state.snapshot import digest_threads
from zrun.state.snapshot.digest_threads import DigestThreads


def test_each_uses_one_core_and_the_scripts_threads_keep_theirs():
    before = torch.get_num_threads()
    torch.set_num_threads(3)
    try:
        with DigestThreads(2) as threads:
            assert threads.submit(torch.get_num_threads).result() == 1
        counts = [torch.get_num_threads()]
        later = threading.Thread(target=lambda: counts.append(torch.get_num_threads()))
        later.start()
        later.join()
        assert counts == [3, 3]
    finally:
        torch.set_num_threads(before)


def test_the_wait_for_a_core_comes_from_the_kernel_if_it_keeps_a_record(tmp_path, monkeypatch):
    monkeypatch.setattr(digest_threads, "PROC", tmp_path)
    with DigestThreads(1) as threads:
        folder = tmp_path / f"self/task/{threads.submit(threading.get_native_id).result()}"
        assert threads.mean_wait_s() == 0
        folder.mkdir(parents=True)
        (folder / "schedstat").write_text("900000000 250000000 7\n")
        assert threads.mean_wait_s() == 0.25
