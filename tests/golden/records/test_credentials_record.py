"""Format 1 of the credentials in the state directory, and the job that refers to them."""

import json
from pathlib import Path

import msgspec

from zrun.client import credential_store
from zrun.decisions.events import Event
from zrun.spec.job import spec_from_dict
from zrun.spec.secret_values import hide_credentials, reveal_credentials

GOLDEN = Path(__file__).parents[1] / "credentials-1"
JOB = "train-0000aa"


def test_a_stored_job_gets_its_credentials_back_and_refers_to_them_as_before(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    (tmp_path / "zrun/credentials").mkdir(parents=True)
    (tmp_path / f"zrun/credentials/{JOB}.json").write_bytes((GOLDEN / f"{JOB}.json").read_bytes())
    stored = spec_from_dict(json.loads((GOLDEN / "spec.json").read_text()))

    given = reveal_credentials(stored, credential_store.find(stored.credential_names))
    assert (given.run, given.env) == (["train.py", "--hub_token", "made-up"], {"DB": "mysql://me:made-up-too@host"})
    assert hide_credentials(given)[0] == stored
    assert credential_store.read(JOB)["ZRUN_TOKEN"] == "the-token-of-all-nodes"


def test_a_standing_coordinators_events_have_the_values():
    submitted, resume = msgspec.msgpack.decode((GOLDEN / "events.msgpack").read_bytes(), type=list[Event])
    given = reveal_credentials(spec_from_dict(submitted.spec), submitted.credentials)
    assert (given.run[-1], given.env) == ("made-up", {"DB": "mysql://me:made-up-too@host"})
    assert list(resume.credentials.values()) == ["replaced"]
