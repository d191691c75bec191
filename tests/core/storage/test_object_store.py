"""The object store backend, against a local S3 server."""

import json
import random
import subprocess
import sys

import pytest
from tests.support.core.object_store import (
    HERE,
    check_a_concurrent_create_is_refused_by_the_store,
    check_a_file_is_seen_when_it_is_finished_and_not_before,
    check_a_file_that_is_not_finished_leaves_nothing,
    check_a_missing_bucket_is_named_and_not_taken_for_an_empty_one,
    check_objects_are_listed_as_folders_and_files,
    check_small_reads_are_answered_from_one_window,
)
from tests.support.s3_server import S3Server

from zrun.core.errors import StoreError
from zrun.core.storage import object_store
from zrun.core.storage.errors import RefusedError
from zrun.core.storage.factory import get_storage
from zrun.core.storage.object_store import ObjectStore

test_objects_are_listed_as_folders_and_files = check_objects_are_listed_as_folders_and_files


def test_only_the_first_exclusive_create_succeeds(s3: S3Server) -> None:
    store = get_storage(HERE)
    assert store.create(HERE / "claim-1", b"mine")
    with pytest.raises(FileExistsError):
        store.create(HERE / "claim-1", b"theirs")
    assert store.read(HERE / "claim-1") == b"mine"


test_a_concurrent_create_is_refused_by_the_store = check_a_concurrent_create_is_refused_by_the_store


def test_a_store_without_conditional_puts_falls_back_to_read_back_with_a_warning(s3: S3Server) -> None:
    class Older(ObjectStore):
        @property
        def _client(self) -> object:
            client = super()._client

            class Client:
                def __getattr__(self, name: str) -> object:
                    return getattr(client, name)

                def pipe_file(self, key: str, data: bytes, mode: str = "overwrite") -> object:
                    if mode == "create":
                        raise NotImplementedError
                    return client.pipe_file(key, data)

            return Client()

    assert Older("s3").create(HERE / "claim-1", b"mine") is False
    assert get_storage(HERE).read(HERE / "claim-1") == b"mine"


test_a_file_is_seen_when_it_is_finished_and_not_before = check_a_file_is_seen_when_it_is_finished_and_not_before


test_a_file_that_is_not_finished_leaves_nothing = check_a_file_that_is_not_finished_leaves_nothing


test_small_reads_are_answered_from_one_window = check_small_reads_are_answered_from_one_window


def test_transient_errors_are_retried_with_backoff_then_raised(s3: S3Server) -> None:
    pauses: list[float] = []
    tried: list[int] = []

    def act() -> None:
        tried.append(1)
        raise RefusedError("busy", "", frozenset({"SlowDown"}), passing=True)

    script_state = random.getstate()
    with pytest.raises(RefusedError, match="busy"):
        ObjectStore("s3", sleep=pauses.append).retry(act)
    assert random.getstate() == script_state, "the jitter has drawn from the script's generator"
    assert (len(tried), len(pauses)) == (object_store.TRIES, object_store.TRIES - 1)
    assert all(0.5 * 2**n <= pause <= 2**n for n, pause in enumerate(pauses))


test_a_missing_bucket_is_named_and_not_taken_for_an_empty_one = (
    check_a_missing_bucket_is_named_and_not_taken_for_an_empty_one
)


def test_wrong_and_missing_credentials_are_named_with_a_hint(s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> None:
    s3.ask_for_credentials()
    with pytest.raises(StoreError, match="s3://runs rejected the credentials") as caught:
        get_storage(HERE).files(HERE)
    assert "AWS_ACCESS_KEY_ID" in caught.value.hint
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", "/nowhere")
    object_store.forget_clients()
    with pytest.raises(StoreError, match="no credentials for s3://runs"):
        get_storage(HERE).files(HERE)


@pytest.mark.parametrize(("scheme", "client"), [("s3", "s3fs"), ("gs", "gcsfs")])
def test_a_missing_client_library_is_named(scheme: str, client: str) -> None:
    code = (
        f"import sys; sys.modules[{client!r}] = None; sys.argv = ['', 'scan', '{scheme}://b/x']\n"
        "import zrun.formats.checkpoint.probe as look; look.main()"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    told = json.loads(done.stdout)
    assert told["error"] == f"{scheme}:// needs {client}, which {sys.executable} does not have"
    assert told["hint"].startswith(f"pip install {client} ")
