"""Which of the files that a script opens define its training."""

from pathlib import Path
from types import SimpleNamespace

from tests.worker.hooked import install

from zrun.core import sources as record
from zrun.core.ipc.settings import RankSettings
from zrun.worker.audit import sources
from zrun.worker.rank.context import RankContext

__all__ = ["install"]


def test_settings_are_small_text_files_that_are_read_before_training_and_never_written(tmp_path, monkeypatch, install):
    monkeypatch.chdir(tmp_path)
    settings, named = ["settings.json", "conf/model.yaml", "prompt.txt"], ["prompt.txt", "weights.pt", "log.txt"]
    others = ["notes.txt", ".cache/a.json", "progress.json", "best.json", "large.json", "weights.pt", "log.txt"]
    for path in map(Path, [*settings, *others, "late.json"]):
        path.parent.mkdir(exist_ok=True)
        path.write_bytes({"weights.pt": b"\0", "large.json": b"1" * (2 << 20)}.get(path.name, b"1"))
    rank, done = RankContext(0, 1, 1, RankSettings()), []
    install(rank, "settings-files")
    rank.heartbeat = SimpleNamespace(completed=done.__len__)
    monkeypatch.setattr(sources, "_watched", [sources.Sources(place := record.locate(tmp_path / "run", 0), named)])

    for name in (*settings, *others):
        Path(name).read_bytes()
    done.append(1)
    Path("late.json").read_bytes()
    for name in ("progress.json", "log.txt", "best.tmp"):
        Path(name).write_text("2")
    Path("best.tmp").replace("best.json")
    for folder in (".cache", "conf"):
        sources.writes_to(tmp_path / folder)
    assert record.read(place) == record.digests(settings) | {str(tmp_path / "conf"): record.OUTPUT}
