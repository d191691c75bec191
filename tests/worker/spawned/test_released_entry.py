"""A rank 0 of zrun 0.5.0 can still start its ranks after an upgrade."""

import os
import subprocess
import sys

import pytest

from zrun.core import env


@pytest.mark.cold
def test_the_rank_leaves_its_parent_and_runs_the_script_once_it_is_admitted(tmp_path):
    script = tmp_path / "train.py"
    script.write_text("import os, sys\nos.write(int(sys.argv[1]), str(os.getpid()).encode())")
    pid_reader, pid_writer = os.pipe()
    result_reader, result_writer = os.pipe()
    subprocess.run(
        [sys.executable, "-m", "zrun.worker.added_rank", str(pid_writer), script, str(result_writer)],
        env=os.environ | {env.ADDED_RANK: "1", env.SPOOL_DIR: str(tmp_path)},
        pass_fds=(pid_writer, result_writer),
        check=True,
        timeout=60,
    )
    os.close(pid_writer)
    os.close(result_writer)

    (tmp_path / "admitted").touch()
    with os.fdopen(pid_reader) as pid, os.fdopen(result_reader) as result:
        assert int(result.read()) == int(pid.read())
