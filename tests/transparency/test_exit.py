"""A rank's process ends as under torchrun: its threads finish, and its objects are finalized."""

import gzip

import pytest


@pytest.mark.parametrize(("ending", "code"), [("succeed", 0), pytest.param("fail", 100, marks=pytest.mark.long)])
def test_the_files_are_complete(launchers, ending, code):
    torchrun, zrun = launchers
    torchrun.run(f"../unfinished.py {ending}")
    got, _, err = zrun.run(f"--max-restarts 0 --set watchdog.exit=3s ../unfinished.py {ending}")
    assert (got, zrun.files()) == (code, torchrun.files()), err
    assert gzip.decompress(zrun.files()["log-0.gz"]) == b"all of it"
    assert b"did not exit" not in err
