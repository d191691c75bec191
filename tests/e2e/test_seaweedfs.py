"""The S3 backend and a whole job against a real object store."""

import runpy
from pathlib import Path

import pytest
import torch
from tests.support.core import object_store as backend
from tests.support.core import s3_uploads as uploads
from tests.support.s3_server import BUCKET, seaweedfs

from zrun.convert.exporting import export_checkpoint
from zrun.convert.importing import import_checkpoint
from zrun.core.errors import StoreError
from zrun.core.storage import object_store
from zrun.core.storage.path import parse_location

pytestmark = [pytest.mark.long, pytest.mark.system("weed")]


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with seaweedfs(tmp_path_factory.mktemp("seaweedfs")) as started, pytest.MonkeyPatch.context() as patch:
        for name, value in started.env.items():
            patch.setenv(name, value)
        started.client().call_s3("create_bucket", Bucket=BUCKET)
        yield started


@pytest.fixture
def s3(server):
    client = server.client()
    for key in client.find(BUCKET):
        client.rm_file(key)
    for upload in client.list_multipart_uploads(BUCKET):
        client.abort_mpu(BUCKET, upload["Key"], upload["UploadId"])
    object_store.forget_clients()
    yield server
    object_store.forget_clients()


test_listing = backend.check_objects_are_listed_as_folders_and_files
test_conditional_put = backend.check_a_concurrent_create_is_refused_by_the_store
test_visibility = backend.check_a_file_is_seen_when_it_is_finished_and_not_before
test_abort = backend.check_a_file_that_is_not_finished_leaves_nothing
test_ranges = backend.check_small_reads_are_answered_from_one_window
test_missing_bucket = backend.check_a_missing_bucket_is_named_and_not_taken_for_an_empty_one
test_parts = uploads.check_parts_are_equal_and_concurrent_and_retried_singly


def test_an_imported_run_survives_a_kill_and_exports_from_the_store(s3, make_job, tmp_path):
    script = Path(__file__).with_name("scripts") / "migrated.py"
    model, optimizer, train_step = runpy.run_path(str(script))["build"]()
    for step in range(1, 13):
        train_step(model, step)
        if step == 2:
            torch.save({"model": model.state_dict(), "opt": optimizer.state_dict(), "step": 2}, tmp_path / "old.pt")
    imported = import_checkpoint(tmp_path / "old.pt", tmp_path / "imported").path
    job = make_job(str(script), nproc=1, memory="off")
    job.change("every: 10 steps,", f"every: auto, dir: s3://runs/toy, keep: {{every: 3 steps}}, resume: {imported},")
    assert job.run(timeout=250) == 0, job.story()
    assert job.verdict["attempts"][1]["resumed_from"]["step"] in (6, 9), job.story()
    export_checkpoint(parse_location("s3://runs/toy/step-000012.attempt-2"), tmp_path / "out", "torch")
    torch.testing.assert_close(torch.load(tmp_path / "out" / "model.pt"), dict(model.state_dict()))
    assert "attempt 2 compiled 0 graphs" in job.output()


def test_stale_uploads_are_found_on_every_page(s3, monkeypatch):
    client = s3.client()
    for key in ("uploads/new/0", *(f"uploads/old/{n}" for n in range(5)), "uploads2/old/0"):
        client.call_s3("create_multipart_upload", Bucket=BUCKET, Key=key)
    uploads.intercept(monkeypatch, "list_multipart_uploads", lambda parameters: parameters.update(MaxUploads=2))
    assert object_store.ObjectStore("s3").abort_uploads(uploads.HERE, lambda name: name == "old") == 5
    assert sorted(s3.uploads()) == ["uploads/new/0", "uploads2/old/0"]


def test_a_wrong_secret_is_named(s3, monkeypatch):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "mistyped")
    with pytest.raises(StoreError, match="rejected the credentials"):
        object_store.ObjectStore("s3").files(uploads.HERE)
