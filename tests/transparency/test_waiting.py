"""A healthy job gets the time that it would get from torchrun."""

import pytest

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


@pytest.mark.parametrize(
    ("waits", "notice"),
    [("65 0", b"waiting 10 min in all"), ("0 70", b"zrun ends it after 600 s")],
    ids=["for a lock", "for the last save"],
)
def test_a_quiet_wait_is_announced_and_not_ended(launchers, waits, notice):
    torchrun, zrun = launchers
    expected = torchrun.run(f"--nproc-per-node 2 ../waits.py {waits}")
    code, out, err = zrun.run(f"--nproc-per-node 2 ../waits.py {waits}")
    assert (code, out) == expected[:2], err
    assert "final/.metadata" in zrun.files().keys() & torchrun.files().keys()
    assert notice in err


def test_a_job_whose_last_save_is_cut_off_fails_and_is_not_repeated(launchers):
    _, zrun = launchers
    code, _, err = zrun.run("--nproc-per-node 2 --set watchdog.exit=3s ../waits.py 0 3600")
    assert (code, zrun.job.verdict["attempt"]) == (100, 1), err
    assert zrun.job.verdict["incidents"][-1]["code"] == "save-cut-off"
    assert b"watchdog.exit" in err
