"""Observes the requests of an upload, on any S3 server."""

import os
import random
import threading

from zrun.core.storage import object_store
from zrun.core.storage.object_files import PART
from zrun.core.storage.object_store import ObjectStore
from zrun.core.storage.path import parse_location

HERE = parse_location("s3://runs/uploads")


def intercept(monkeypatch, operation, hook):
    client = object_store._file_system("s3", os.getpid())
    real = client.call_s3

    def call(name, **parameters):
        if name == operation:
            hook(parameters)
        return real(name, **parameters)

    monkeypatch.setattr(client, "call_s3", call)


def check_parts_are_equal_and_concurrent_and_retried_singly(s3, monkeypatch):
    store, data = ObjectStore("s3", sleep=lambda _: None), random.Random(0).randbytes(2 * PART + 5)
    together, sent = threading.Barrier(3, timeout=100), []

    def observe(part):
        sent.append((part["PartNumber"], len(part["Body"])))
        if len(sent) <= 3:
            together.wait()
            if part["PartNumber"] == 2:
                raise ConnectionResetError

    intercept(monkeypatch, "upload_part", observe)
    with store.new_file(HERE / "f", len(data)) as file:
        for at in range(0, len(data), 7_000_003):
            file.write(memoryview(data)[at : at + 7_000_003])
        file.finish()
    assert sorted(sent) == [(1, PART), (2, PART), (2, PART), (3, 5)]
    assert (s3.client().cat_file("runs/uploads/f") == data, s3.uploads()) == (True, [])
