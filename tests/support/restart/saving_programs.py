"""Programs that save through an adapter, each with another way to keep its checkpoints."""

import shutil
from pathlib import Path

from zrun.restart.saves.save_adapter import SaveAdapter, StagedSaves
from zrun.restart.saves.save_requests import SaveRequests

OUT = Path("out")


def step_of(path):
    return int(path.stem.partition("-")[2])


class Rotating(SaveAdapter):
    """Saves a directory after every tenth step, and keeps two. `fault` is raised in the middle of a forced save."""

    fault = None

    def save(self, step, *, force):
        if not force and step % 10:
            return None
        path = OUT / f"step-{step}"
        self.write_files(path, fails=force)
        self.rotate(path)
        return path

    def write_files(self, path, *, fails):
        path.mkdir(parents=True)
        (path / "model.pt").write_text("weights")
        if fails and self.fault:
            raise self.fault
        (path / "optimizer.pt").write_text("moments")

    def rotate(self, _newest):
        for old in sorted(OUT.iterdir(), key=step_of)[:-2]:
            shutil.rmtree(old)


class Remembering(Rotating):
    """Rotates by a list of its own."""

    def __init__(self):
        self.paths = []

    def rotate(self, newest):
        self.paths.append(newest)
        if len(self.paths) > 2:
            shutil.rmtree(self.paths.pop(0))


class Staged(Rotating, StagedSaves):
    def place(self, step):
        return OUT / f"step-{step}"

    def write(self, step, path):
        self.write_files(path, fails=True)
        assert not self.place(step).exists()

    def rotate(self, _newest):
        pass


class Overwriting(SaveAdapter):
    fault = None

    def save(self, step, *, force):
        if not force and step % 10:
            return None
        OUT.mkdir(exist_ok=True)
        for name in ("model.pt", "optimizer.pt"):
            with (OUT / name).open("w") as file:
                if force and self.fault and name == "optimizer.pt":
                    raise self.fault
                file.write(str(step))
        return OUT


def train(program, first, last):
    for path in OUT.glob(f"step-{first - 1}/model.pt"):
        path.read_text()  # the program resumes
    with SaveRequests(program, first - 1) as requests:
        for step in range(first, last + 1):
            requests.step_done(step)
