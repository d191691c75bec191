"""A folder in which commands run behind zrun."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.e2e.conftest import ZRUN, Job

BIN = Path(sys.executable).parent
STAGE = """
import os, sys, time
name = sys.argv[1]
print(name, file=open("stages", "a"), flush=True)
while os.path.exists(f"hold-{name}"):
    time.sleep(0.02)
open(f"checkpoint-{name}.pt", "w").write("weights")
"""
FAILS_ONCE = """
import json, os, sys
rank = os.environ.get("RANK", "none")
if os.environ["ZRUN_ATTEMPT"] == "1" and rank != "0":
    os.kill(os.getpid(), 9)
json.dump({"argv": sys.argv[1:], "python": sys.executable, "env": dict(os.environ)}, open(f"seen-{rank}", "w"))
"""


class Folder(Job):
    def write(self, name, text):
        (self.folder / name).write_text(text)
        (self.folder / name).chmod(0o755)

    def tool(self, text):
        self.write("bin/tool", f"#!{sys.executable}\nimport os, subprocess, sys\n{text}\n")

    def type(self, *words, **variables):
        with (self.folder / f"launch-{len(self.launches) + 1}.out").open("w") as out:
            streams = {"stdin": subprocess.DEVNULL, "stdout": out, "stderr": out, "start_new_session": True}
            self.launches.append(
                subprocess.Popen([*ZRUN, *words], cwd=self.folder, env=self.env | variables, **streams)
            )
        return self.launches[-1]

    def ends(self, *words, status=0):
        self.type(*words)
        assert self.finish() == status, self.output()
        return self.output()

    def reaches(self, stage, count=1):
        def is_settled():
            return self.stages.count(stage) >= count or all(one.poll() is not None for one in self.launches)

        self.until(f"stage {stage}", is_settled, 120)
        assert self.stages.count(stage) >= count, self.output()

    def take_stages(self):
        stages = self.stages
        (self.folder / "stages").unlink()
        return stages

    @property
    def stages(self):
        return (self.folder / "stages").read_text().split() if (self.folder / "stages").exists() else []

    def seen(self, rank):
        return json.loads((self.folder / f"seen-{rank}").read_text())


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "bin").mkdir()
    env = {name: value for name, value in os.environ.items() if not name.startswith("ZRUN_")}
    own = {"XDG_STATE_HOME": str(tmp_path / "state"), "PATH": f"{tmp_path / 'bin'}:{BIN}:{env['PATH']}"}
    folder = Folder(tmp_path, env | own | {"HF_HOME": str(tmp_path / "hub")})
    folder.write("stage.py", STAGE)
    folder.write("train.py", FAILS_ONCE)
    yield folder
    left = folder.processes()
    print(*map(folder.output, range(1, len(folder.launches) + 1)), sep="\n-----\n")
    folder.end()
    assert left == []
