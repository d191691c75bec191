"""What some cases demand besides equality. Each check gets the bare side and zrun's."""

import lzma
import shutil

from tests.transparency.comparison import starts_of
from tests.transparency.differences import OWN_LINES


def without_own_lines(output):
    return OWN_LINES.apply("stderr", b"", output)[1]


def restarted_from_standbys(bare, zrun):
    assert len(bare.files()) == 8
    assert '"launcher": "standbys"' in (zrun.job.run_dir / "agent.log").read_text()
    assert zrun.stream("stdout") == bare.stream("stdout") * 2
    assert without_own_lines(zrun.stream("stderr")) == bare.stream("stderr") * 2
    assert [(side.root / "stdin-read").read_text() for side in (bare, zrun)] == ["first\n", "first\nagain\n"]
    for rank in (0, 1):
        starts = starts_of(zrun)[f"main-{rank}"]
        assert [start["variable TORCHELASTIC_RESTART_COUNT"] for start in starts] == ["0", "1"]
    logged = {line["msg"]: line for line in zrun.job.log_lines(1, 0)}
    assert logged["eval"]["fields"] == {"event": "eval", "accuracy": 0.93}
    assert logged["from a child"]["stream"] == "stderr"


def used_the_terminal(bare, _zrun):
    assert b"terminals: True True True\r\n" in bare.screen
    assert bare.files() == {"interrupted.pt": b"weights"}


def prefixed_its_lines(bare, _zrun):
    assert b"<trainer|1|1|$other> bar 1" in bare.stream("stdout").split(b"\n")


def showed_its_progress(bare, zrun):
    lines = bare.screen.decode().split("\n")
    assert sum("'loss'" in line for line in lines) == 4
    assert "100%|4/4" in lines
    for side in (bare, zrun):
        shutil.rmtree(side.folder / "model")  # pytest would keep these 300 MB


def completed_its_files(_bare, zrun):
    assert lzma.decompress(zrun.files()["log-0.xz"]) == b"all of it"
    assert b"did not exit" not in zrun.stream("stderr")


def passed_on(number):
    def check(_bare, zrun):
        assert zrun.files()["saved"] == zrun.files()["child-1"] == number.name.encode()
        assert zrun.process.returncode == (130 if number.name == "SIGINT" else 105)
        assert f"sending {number.name} to the script".encode() in zrun.stream("stderr")
        assert b"after a save" not in zrun.stream("stderr")

    return check


def said(text):
    def check(_bare, zrun):
        assert text.encode() in zrun.stream("stderr")

    return check


def resumed(_bare, zrun):
    """The preempted member went on from its save. Training it again would give the same weights."""
    first, last = ((zrun.root / f"{which}-2").read_text() for which in ("began", "ended"))
    assert first != last, "one process has made all of its steps"


def began_only_the_first_member(bare, _zrun):
    assert list(starts_of(bare)) == ["one-0"]


def watched_its_workers(_bare, zrun):
    """Workers that zrun had not taken for ranks would be equal too."""
    assert list(zrun.folder.glob("runs/*/logs/attempt-1/rank-1*"))


def drew_other_samples_in_each_line(bare, zrun):
    for side in (bare, zrun):
        assert len(set(side.files().values())) == 4


def kept_its_replicas_equal(_bare, zrun):
    assert zrun.files()["weights-0"] == zrun.files()["weights-1"]
    assert list(zrun.folder.glob("runs/*/checkpoints/step-000024")), "the script has used no Session"
