"""What release 0.11.0 stores at the end of a Session, spelled out."""

from zrun.formats.checkpoint.directory import newest_complete, scan
from zrun.formats.checkpoint.manifest_encoding import add_seal

MANIFEST = (
    '{"job":"golden","name":"golden","attempt":1,"step":7,"batch":null,"world_size":1,"strategy":"single",'
    '"saved_at":"2027-01-05T00:00:00Z","files":[],"tensors":{},"values":{},"cursor":{},"fingerprint":{},'
    '"versions":{"zrun":"0.11.0"},"format":3,"finite_loss":true,"left_early":true,'
    '"catalog":{"shared":{},"per_rank":{},"layouts":[]}}'
)


def test_a_state_in_which_the_loop_was_left_is_complete_but_not_for_a_restart(tmp_path):
    (tmp_path / "step-000007").mkdir()
    (tmp_path / "step-000007/manifest.json").write_text(add_seal(MANIFEST))
    (checkpoint,) = scan(tmp_path)
    assert (checkpoint.state, checkpoint.is_left_early, newest_complete(tmp_path)) == ("complete", True, None)
    assert checkpoint.manifest.to_json() == add_seal(MANIFEST)
