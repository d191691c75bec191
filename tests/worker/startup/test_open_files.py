"""Files that a script leaves open are flushed when it succeeds or fails."""

import bz2
import gzip
import lzma
import signal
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


FINALIZED = """
class Writer:
    def __del__(self, open=open):
        with open("footer", "w") as file:
            file.write("done")
writer = Writer()
"""


@pytest.mark.parametrize(
    ("ending", "code"), [("", 0), ("raise ValueError('x')", 1), ("raise KeyboardInterrupt", -signal.SIGINT)]
)
def test_python_finalizes_the_scripts_objects_however_it_ends(bare: Stage, ending: str, code: int) -> None:
    bare.script(FINALIZED + ending)
    assert bare.run("train.py") == code, bare.story()
    assert (bare.folder / "footer").read_text() == "done"


def test_files_left_open_hold_all_that_was_written_when_a_script_ends_well(bare: Stage) -> None:
    bare.script(WRITES)
    assert bare.run("train.py") == 0, bare.story()
    check(bare.folder)


TRAINS = """
import torch, torch.distributed as dist
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
class Model(torch.nn.Linear):
    def forward(self, batch):
        return super().forward(batch)
class Rows(torch.utils.data.Dataset):
    def __len__(self): return 3
    def __getitem__(self, index): return torch.ones(1)
model = torch.nn.parallel.DistributedDataParallel(Model(1, 1))
optimizer = torch.optim.SGD(model.parameters())
optimizer.register_step_post_hook(lambda *_: None)
loader = torch.utils.data.DataLoader(Rows())
"""
LOOPS = {
    "plain": "for batch in loader:\n    model(batch).sum().backward()\n    optimizer.step()\nmodel.eval()\n",
    "session": "from zrun.worker import Session\nwith Session(model=model, optimizer=optimizer) as run:\n"
    "  for step in run.steps(2):\n    model(torch.ones(1)).sum().backward()\n    optimizer.step()\n",
}


@pytest.mark.parametrize("loop", LOOPS)
def test_zruns_instrumentation_keeps_none_of_the_scripts_objects_alive(stage: Stage, loop: str) -> None:
    # Not gzip, whose finalizer fails at Python's exit, also without zrun.
    packed = "import lzma\npacked = lzma.open('text.xz', 'wb')\npacked.write(b'hello')\n"
    stage.script(FINALIZED + packed + TRAINS + LOOPS[loop])
    assert stage.run("train.py") == 0, stage.story()
    assert (stage.folder / "footer").read_text() == "done"
    assert "Exception ignored" not in stage.err()
    assert lzma.decompress((stage.folder / "text.xz").read_bytes()) == b"hello"


def test_files_left_open_are_flushed_before_the_error_report_of_a_script_that_raises(bare: Stage) -> None:
    """The agent does not wait for a failed rank that stands still, as this one does."""
    patience = "from zrun.worker import script_end\nscript_end._SLOW_FLUSH_S = 60"
    bare.script(f"{WRITES}\n{patience}\nimport time\nsys.excepthook = lambda *_: time.sleep(60)\nraise ValueError('x')")
    bare.start("train.py")
    bare.note("last-words", final=True)
    assert (bare.folder / "plain.csv").read_text() == "1,2\n"
    assert (bare.folder / "binary").read_bytes() == b"bytes"


def test_a_script_without_an_open_file_has_its_output_flushed_without_a_search(bare):
    bare.script(
        """
        import gc, sys, time
        from zrun.worker import script_end
        script_end._SLOW_FLUSH_S = 60
        gc.get_objects = lambda: open("searched", "w").close() or []
        sys.stdout = open(1, "w", closefd=False)
        print("still in the buffer")
        sys.excepthook = lambda *_: time.sleep(60)
        raise ValueError("x")
        """
    )
    bare.start("train.py")
    bare.note("last-words", final=True)
    assert bare.out() == "still in the buffer\n"
    assert not (bare.folder / "searched").exists()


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


def test_a_blocking_file_does_not_prevent_the_error_report(bare: Stage) -> None:
    bare.script(f"{BLOCKED}\nraise ValueError('x')")
    bare.start("train.py")
    assert bare.note("last-words", final=True)["exception"] == "ValueError"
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
