"""Checks that every S3 server must pass."""

import pytest
from tests.support.s3_server import S3Server

from zrun.core.errors import StoreError
from zrun.core.storage.factory import get_storage
from zrun.core.storage.object_files import PART, WINDOW
from zrun.core.storage.object_store import ObjectStore
from zrun.core.storage.path import StoragePath, parse_location

HERE = parse_location("s3://runs/a")


def check_objects_are_listed_as_folders_and_files(s3: S3Server) -> None:
    store = get_storage(HERE)
    assert (store.folders(HERE), store.files(HERE), store.exists(HERE)) == ([], {}, False)
    store.write(HERE / "one", b"12")
    store.write(HERE / "deep" / "er", b"123")
    store.write(parse_location("s3://runs/ab"), b"a neighbour")
    assert (store.folders(HERE), store.files(HERE), store.exists(HERE)) == (["deep"], {"one": 2}, True)
    assert store.total_size_and_mtime(HERE)[0] == 5
    assert [store.remove(HERE / "one"), store.remove(HERE / "one")] == [True, False]
    store.remove_all(HERE)
    assert s3.keys() == ["ab"]


def check_a_concurrent_create_is_refused_by_the_store(s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> None:
    store = ObjectStore("s3")
    store.write(HERE / "claim-1", b"theirs")
    monkeypatch.setattr(store, "exists", lambda place: False)
    with pytest.raises(FileExistsError):
        store.create(HERE / "claim-1", b"mine")
    assert store.read(HERE / "claim-1") == b"theirs"


@pytest.mark.long
def check_a_file_is_seen_when_it_is_finished_and_not_before(s3: S3Server) -> None:
    store, data = get_storage(HERE), bytes(range(256)) * (PART // 100)
    with store.new_file(HERE / "f", len(data)) as file:
        file.write(memoryview(data))
        assert s3.uploads() == ["a/f"]
        assert s3.keys() == []
        file.finish()
    assert (s3.uploads(), store.read(HERE / "f") == data) == ([], True)


def check_a_file_that_is_not_finished_leaves_nothing(s3: S3Server) -> None:
    with get_storage(HERE).new_file(HERE / "f", 3 * PART) as file:
        file.write(memoryview(bytes(2 * PART)))
    assert (s3.uploads(), s3.keys()) == ([], [])


@pytest.mark.long
def check_small_reads_are_answered_from_one_window(s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> None:
    store, data = ObjectStore("s3"), bytes(range(251)) * (WINDOW // 200)
    store.write(HERE / "f", data)
    store.write(HERE / "manifest.json", b"{}")
    asked: list[tuple[int, int]] = []
    real = store._range

    def told(place: StoragePath, start: int, end: int) -> bytes:
        asked.append((start, end))
        return real(place, start, end)

    monkeypatch.setattr(store, "_range", told)
    with store.open_checkpoint(HERE) as folder:
        file = folder.open("f")
        for at in (0, 1000, WINDOW - 10, len(data) - 5):
            got = bytearray(20)
            count = file.read_into(memoryview(got), at)
            assert got[:count] == data[at : min(at + 20, WINDOW) if at < WINDOW else at + 20]
        large = bytearray(WINDOW)
        assert file.read_into(memoryview(large), 7) == WINDOW
        assert large == data[7 : 7 + WINDOW]
        assert file.read_into(memoryview(large), len(data)) == 0
    assert asked == [(0, WINDOW), (WINDOW, len(data)), (7, 7 + WINDOW)]


def check_a_missing_bucket_is_named_and_not_taken_for_an_empty_one(s3: S3Server) -> None:
    place = parse_location("s3://not-there/a")
    for act in (get_storage(place).files, get_storage(place).exists, get_storage(place).read):
        with pytest.raises(StoreError, match="there is no bucket s3://not-there") as caught:
            act(place)
        assert "checkpoint.dir" in caught.value.hint
