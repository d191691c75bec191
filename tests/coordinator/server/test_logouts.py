"""A logout ends its own session for good, and no other."""

from zrun.coordinator.server.logouts import Logouts
from zrun.coordinator.server.tokens import SESSION_S, Keys

TOKEN = "a-token-of-enough-length"


def test_a_logout_outlasts_a_restart_and_spares_a_login_of_the_same_second(tmp_path):
    keys = Keys(TOKEN, Logouts(tmp_path / "logouts"))
    ended, other = keys.new_session(TOKEN, 1000.0), keys.new_session(TOKEN, 1000.0)
    keys.end_session(ended, 1000.0)
    for current in (keys, Keys(TOKEN, Logouts(tmp_path / "logouts"))):
        assert current.of_session(ended, 1001.0) is None
        assert current.of_session(other, 1001.0) is not None
        renamed = f"{other.partition('.')[0]}.{ended.partition('.')[2]}"
        assert current.of_session(renamed, 1001.0) is None


def test_only_valid_sessions_are_stored_and_only_until_they_expire(tmp_path):
    folder = tmp_path / "logouts"
    keys = Keys(TOKEN, Logouts(folder))
    keys.end_session("../x.admin.any.0.y", 0.0)
    assert not folder.exists()
    for now in (1000, 1000 + SESSION_S):
        session = keys.new_session(TOKEN, now)
        keys.end_session(session, now)
        stored = {path.name: path.read_bytes() for path in folder.iterdir()}
        assert stored == {f"{now + SESSION_S}-{session.partition('.')[0]}": b""}


def test_a_logout_that_cannot_be_stored_still_ends_the_session(tmp_path):
    (tmp_path / "file").touch()
    warnings = []
    keys = Keys(TOKEN, Logouts(tmp_path / "file" / "logouts", warnings.append))
    session = keys.new_session(TOKEN, 1000.0)
    keys.end_session(session, 1000.0)
    assert "valid again if the coordinator restarts" in warnings[0]
    assert keys.of_session(session, 1001.0) is None
