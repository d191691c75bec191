"""The names in a run's `seeds` folder, spelled out as the first release with that folder writes them."""

from zrun.core import env
from zrun.core.ipc.settings import RankSettings
from zrun.watch.rank.context import RankContext
from zrun.worker.startup.restart_seeds import RestartSeeds


def test_the_highest_number_names_the_attempt_whose_seed_is_kept(tmp_path, monkeypatch):
    monkeypatch.setenv(env.RUN_DIR, str(tmp_path))
    rank = RankContext(0, 1, 12, RankSettings())
    assert RestartSeeds(rank).install() == 1  # as in a run of 0.11.0

    (tmp_path / "seeds").mkdir()
    for name in ("set-up-9", "set-up-10"):
        (tmp_path / "seeds" / name).touch()
    assert RestartSeeds(rank).install() == 10
