"""The differential test: a script sees and leaves the same under zrun as under plain torchrun.

docs/guides/torchrun.md lists the differences that are allowed here.
"""

import hashlib
import json
import re
import shutil
import subprocess

import pytest
from tests.e2e.test_standbys import wait_for_standbys
from tests.transparency.conftest import LIMIT_S, without_zrun

ADDED = {"PYTHONHASHSEED", "TORCH_FR_DUMP_TEMP_FILE"}
"""Besides ZRUN_*."""
DIFFERENT_IN_EVERY_RUN = {"MASTER_PORT", "TORCHELASTIC_ERROR_FILE", "TORCHELASTIC_RUN_ID"}


def facts_of(launcher, restarts, rank):
    facts = json.loads((launcher.folder / f"facts-{restarts}-{rank}.json").read_text())
    variables = facts["environment"]
    assert variables.pop("TORCHELASTIC_RESTART_COUNT") == str(restarts)
    facts["environment"] = {
        name: "" if name in DIFFERENT_IN_EVERY_RUN else value
        for name, value in variables.items()
        if name not in ADDED and not name.startswith("ZRUN_")
    }
    return facts


def results_of(launcher):
    return {name: data for name, data in launcher.files().items() if not name.startswith("facts-")}


def test_streams_files_and_surroundings_are_the_same_also_in_a_restart_from_standbys(launchers):
    torchrun, zrun = launchers
    command = "--nproc-per-node 2 --max-restarts 1 ../surroundings.py --lr ${local_rank} crash"
    code, out, err = torchrun.run(command.replace("crash", "none"), b"first\n")
    assert code == 0, err
    assert len(results_of(torchrun)) == 8

    files = {name: (zrun.folder.parent / name).open("wb") for name in ("stdout", "stderr")}
    with files["stdout"], files["stderr"]:
        readers = {name: subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=file) for name, file in files.items()}
    command = f"--set standby.paced=false {command}"
    process = zrun.start(command, stdin=subprocess.PIPE, **{name: cat.stdin for name, cat in readers.items()})
    with process.stdin:
        process.stdin.write(b"first\nagain\n")
    wait_for_standbys(zrun.job, [0, 1])
    (zrun.folder.parent / "crash").touch()
    assert process.wait(LIMIT_S) == 0, zrun.job.story()
    for cat in readers.values():
        cat.communicate()

    assert '"launcher": "standbys"' in (zrun.job.run_dir / "agent.log").read_text()
    assert (zrun.folder.parent / "stdout").read_bytes() == out + out.replace(b"read first", b"read again")
    assert without_zrun((zrun.folder.parent / "stderr").read_bytes()) == err * 2
    assert results_of(zrun) == results_of(torchrun)
    for rank in (0, 1):
        expected = facts_of(torchrun, 0, rank)
        expected["argv"][-1] = "crash"
        assert facts_of(zrun, 0, rank) == expected
        assert facts_of(zrun, 1, rank) == expected
    logged = {line["msg"]: line for line in zrun.job.log_lines(1, 0)}
    assert logged["eval"]["fields"] == {"event": "eval", "accuracy": 0.93}
    assert logged["from a child"]["stream"] == "stderr"


def test_a_terminal_stays_a_terminal_and_ctrl_c_reaches_the_script(launchers):
    for launcher in launchers:
        launcher.start_on_terminal("../interactive.py")
        launcher.type(b"Ada\n", after=b"name? ")
        launcher.resize(90)
        launcher.type(b"hidden\n", after=b"password? ")
        launcher.type(b"\x03", after=b"training\r\n")
        launcher.read_screen()
        assert launcher.process.wait(LIMIT_S) != 0
    torchrun, zrun = (without_zrun(launcher.screen).partition(b"^C")[0] for launcher in launchers)
    assert b"terminals: True True True\r\n" in torchrun
    assert zrun == torchrun
    assert [launcher.files() for launcher in launchers] == [{"interrupted.pt": b"weights"}] * 2


def test_logging_options_write_the_same_lines_and_files(launchers):
    options = "--log-dir logs --role trainer --tee 0:3,1:1,2:1 --redirects 1:2 --local-ranks-filter 0,1,3"
    command = f"--nproc-per-node 4 {options} --duplicate-stdout-filters 1,,,UTF ../talks.py"
    seen = []
    for launcher in launchers:
        launcher.job.env["TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE"] = "<${role_name}|${rank}|${local_rank}|$other> "
        code, out, err = launcher.run(command)
        files = {
            re.sub(r"^logs/[^/]+/", "", name): sorted(data.split(b"\n")) for name, data in launcher.files().items()
        }
        seen.append((code, sorted(out.split(b"\n")), sorted(without_zrun(err).split(b"\n")), files))
    assert b"<trainer|1|1|$other> bar 1" in seen[0][1]
    assert "attempt_0/1/stderr.log" in seen[0][3]
    assert seen[1] == seen[0]


def final_lines(screen):
    """What a terminal shows in the end, without the times."""
    lines = [line.rstrip("\r").rpartition("\r")[2] for line in without_zrun(screen).decode().split("\n")]
    return [re.sub(r"█+\| (\d+/\d+) \[.*|'train_runtime.*second': \S+", r"\1", line).strip() for line in lines]


@pytest.mark.long
def test_a_stock_trainer_script_shows_the_same_screen_and_saves_the_same_model(launchers):
    weights = []
    for launcher in launchers:
        launcher.job.env["HF_HUB_VERBOSITY"] = "error"
        launcher.start_on_terminal("../finetune.py")
        launcher.read_screen()
        assert launcher.process.wait(LIMIT_S) == 0, launcher.screen
        weights.append({name: hashlib.sha256(data).hexdigest() for name, data in launcher.files().items()})
        del weights[-1]["model/training_args.bin"]  # holds the time
        shutil.rmtree(launcher.folder / "model")
    torchrun, zrun = (final_lines(launcher.screen) for launcher in launchers)
    first = next(number for number, line in enumerate(torchrun) if "'loss'" in line)  # after any download
    assert sum("'loss'" in line for line in torchrun) == 4
    assert "100%|4/4" in torchrun
    assert zrun[first - len(torchrun) :] == torchrun[first:]
    assert "model/model.safetensors" in weights[0]
    assert weights[1] == weights[0]
