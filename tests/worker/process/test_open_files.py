"""Files that a script leaves open are flushed when it succeeds or fails."""

import bz2
import gzip
import zipfile
from pathlib import Path

import pytest
from tests.worker.stage import Stage

WRITES = """
import bz2, csv, gzip, io, os, sys, tempfile, zipfile
plain = open("plain.csv", "w")
csv.writer(plain).writerow([1, 2])
binary = open("binary", "wb")
binary.write(b"bytes")
packed = gzip.open("text.gz", "wt")
packed.write("hello")
inner = open("inner.bz2", "wb")
outer = bz2.open(inner, "wb")
outer.write(b"deep")
archive = zipfile.ZipFile("all.zip", "w")
archive.writestr("name", "content")
left = tempfile.NamedTemporaryFile(dir=".", prefix="left-")
"""


def check(folder: Path) -> None:
    assert (folder / "plain.csv").read_text() == "1,2\n"
    assert (folder / "binary").read_bytes() == b"bytes"
    assert gzip.decompress((folder / "text.gz").read_bytes()) == b"hello"
    assert bz2.decompress((folder / "inner.bz2").read_bytes()) == b"deep"
    assert zipfile.ZipFile(folder / "all.zip").read("name") == b"content"
    assert list(folder.glob("left-*")) == []


def test_files_left_open_hold_all_that_was_written_when_a_script_ends_well(bare: Stage) -> None:
    bare.script(WRITES)
    assert bare.run("train.py") == 0, bare.story()
    check(bare.folder)


def test_files_left_open_are_written_before_the_error_report_of_a_script_that_raises(bare: Stage) -> None:
    """At those the agent kills what is left of the attempt: here the rank stands still behind them."""
    bare.script(
        f"{WRITES}\nimport gc, time\ngc.freeze()\nsys.excepthook = lambda *_: time.sleep(60)\nraise ValueError('x')"
    )
    bare.start("train.py")
    bare.note("last-words", final=True)
    check(bare.folder)


BLOCKED = """
import os, sys, time
ours, full = os.pipe()
stuck = [os.fdopen(os.dup(full), "w") for _ in range(2)]
stuck[0].write("x" * 8000)
stuck[1].write("x" * 8000)
os.set_blocking(full, False)
try:
    while True:
        os.write(full, b"x" * 4096)
except BlockingIOError:
    os.set_blocking(full, True)
later = open("later", "w")
later.write("said")
"""


def test_a_blocking_file_delays_neither_other_files_nor_the_exit_for_long(bare: Stage) -> None:
    bare.script(BLOCKED)
    assert bare.run("train.py") == 0
    assert (bare.folder / "later").read_text() == "said"


def test_a_blocking_file_does_not_prevent_the_error_report(bare: Stage) -> None:
    bare.script(f"{BLOCKED}\nprint(time.time())\nraise ValueError('x')")
    bare.start("train.py")
    final = bare.note("last-words", final=True)
    first = bare.notes("last-words")[0]
    assert not first["final"]
    assert len(bare.notes("leaving")) == 1
    assert first["at"] - float(bare.out()) < 1
    assert final["exception"] == "ValueError"
    assert (bare.folder / "later").read_text() == "said"


@pytest.mark.long
def test_a_rank_that_was_a_standby_does_the_exit_work_of_pythons_own_library(stage: Stage) -> None:
    stage.script(
        """
        import logging.handlers, multiprocessing, tempfile, time
        kept = logging.handlers.MemoryHandler(1000, target=logging.FileHandler("log"))
        logging.getLogger().addHandler(kept)
        logging.warning("kept until the end")
        folder = tempfile.TemporaryDirectory(dir=".", prefix="left-")
        def work():
            time.sleep(0.5)
            open("child", "w").write("done")
        multiprocessing.get_context("fork").Process(target=work).start()
        """
    )
    assert stage.become() == 0, stage.story()
    assert (stage.folder / "log").read_text() == "kept until the end\n"
    assert (stage.folder / "child").read_text() == "done"
    assert list(stage.folder.glob("left-*")) == []
