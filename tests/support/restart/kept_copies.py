"""A copy of a replaced save, as an earlier attempt of the job has left it."""

from zrun.core import env
from zrun.formats.script_saves import replaced_saves
from zrun.formats.script_saves.ledger import Ledger


def keep_copy(root, monkeypatch, size, name="best.pt"):
    """Return its place. The job's run directory is in `root`."""
    node = root / "run/node-0"
    node.mkdir(parents=True, exist_ok=True)
    monkeypatch.setenv(env.ATTEMPT_DIR, str(node / "attempt-2"))
    place = root / "run/preserved/replaced-in-attempt-2" / name
    place.parent.mkdir(parents=True, exist_ok=True)
    place.write_bytes(bytes(size))
    Ledger(node, 2, 0).append(replaced_saves.KEPT, path=str(root / name), place=str(place), folder=str(place.parent))
    return place
