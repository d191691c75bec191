"""Part sizes, concurrency and failures of S3 requests, observed between zrun and the client."""

import pytest
from tests.support.core.s3_uploads import HERE, check_parts_are_equal_and_concurrent_and_retried_singly, intercept

from zrun.core.errors import StoreError
from zrun.core.storage.errors import convert_error
from zrun.core.storage.object_files import PART
from zrun.core.storage.object_store import ObjectStore
from zrun.core.storage.path import parse_location

test_parts_are_equal_and_concurrent_and_retried_singly = check_parts_are_equal_and_concurrent_and_retried_singly


def refuse(_):
    raise PermissionError("refused")


def test_a_refused_part_leaves_nothing(s3, monkeypatch):
    intercept(monkeypatch, "upload_part", refuse)
    with ObjectStore("s3").new_file(HERE / "f", PART + 1) as file:
        file.write(memoryview(bytes(PART + 1)))
        with pytest.raises(StoreError, match="access denied"):
            file.finish()
    assert (s3.uploads(), s3.keys()) == ([], [])


def test_keys_that_a_bulk_delete_left_are_reported(s3, monkeypatch):
    store = ObjectStore("s3")
    store.write(HERE / "f", b"1")
    monkeypatch.setattr(store._client, "rm", lambda *_, **__: None)
    monkeypatch.setattr(store._client, "rm_file", refuse)
    with pytest.raises(StoreError, match="access denied"):
        store.remove_all(HERE)


def test_a_conflict_is_transient_and_a_gcs_refusal_keeps_its_reason():
    from botocore.exceptions import ClientError

    assert convert_error(ClientError({"Error": {"Code": "ConditionalRequestConflict"}}, "PutObject"), HERE).passing
    error = convert_error(OSError("Forbidden: b/runs/o\nno storage.objects.list"), parse_location("gs://runs/a"))
    assert str(error) == "access denied to gs://runs/a: no storage.objects.list"
