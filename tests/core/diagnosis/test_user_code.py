"""Classification of stack frames as user code by path."""

import sysconfig
from importlib.util import find_spec
from pathlib import Path

import pytest

from zrun.core.diagnosis.user_code import UserCode, format_location, functions_in

STDLIB = sysconfig.get_paths()["stdlib"]
CODE = UserCode(("/home/u/project/",), ("/opt/zrun/agent/zrun/worker/",))


@pytest.mark.parametrize(
    ("file", "theirs"),
    [
        ("/home/u/project/train.py", True),
        ("/home/u/project/lib/model.py", True),
        ("/home/u/other/module.py", True),
        ("train.py", True),
        ("/home/u/project/runs/toy-1/rank-path/zrun/state/session/session.py", False),
        ("/home/u/project/.venv/lib/python3.11/site-packages/torch/nn/linear.py", False),
        ("/home/u/project/.venv/lib/python3.11/json/decoder.py", False),
        ("/usr/lib/python3/dist-packages/yaml/reader.py", False),
        (f"{STDLIB}/json/decoder.py", False),
        ("/opt/zrun/agent/zrun/worker/rank/context.py", False),
        ("<string>", False),
        ("<frozen runpy>", False),
    ],
)
def test_the_longest_path_wins_and_installed_code_is_not_user_code(file: str, theirs: bool) -> None:
    assert CODE.is_user_file(file) is theirs


def test_a_script_inside_the_standard_library_is_the_users_all_the_same() -> None:
    assert UserCode((f"{STDLIB}/mine/",)).is_user_file(f"{STDLIB}/mine/train.py")
    assert not UserCode(("/",)).is_user_file(f"{STDLIB}/json/decoder.py")


DUMP = """Thread 0x00007f01 (most recent call first):
  File "/usr/lib/python3.11/threading.py", line 324 in wait
  File "/home/u/project/beside.py", line 1 in run

Current thread 0x00007f02 (most recent call first):
  File "/home/u/project/.venv/lib/python3.11/site-packages/torch/x.py", line 9 in all_reduce
  File "/home/u/project/data.py", line 10 in load
  File "/home/u/project/train.py", line 3 in <module>
"""
SPIED = """Process 12: python train.py
Python v3.11.2 (/usr/bin/python3.11)

Thread 12 (idle): "MainThread"
    sleep (/usr/lib/python3.11/x.py:4)
    load (/home/u/project/data.py:10)
    <module> (/home/u/project/train.py:3)
Thread 13 (idle): "zrun-watcher"
    run (/home/u/project/beside.py:1)
"""


@pytest.mark.parametrize("text", [DUMP, SPIED, "Fatal Python error: Segmentation fault\n\n" + DUMP])
def test_the_users_innermost_line_is_found_in_both_kinds_of_stack(text: str) -> None:
    place = CODE.in_stack(text)
    assert place == ("/home/u/project/data.py", 10)
    assert format_location(place, Path("/home/u/project")) == "data.py:10"
    assert format_location(place, Path("/elsewhere")) == "/home/u/project/data.py:10"


def test_a_stack_without_a_line_of_the_users_names_none() -> None:
    assert CODE.in_stack("no stack could be had\n") is None
    assert CODE.in_stack('Thread 0x1 (most recent call first):\n  File "/usr/lib/python3.11/a.py", line 1 in f') is None


SITE = "/home/u/project/.venv/lib/python3.11/site-packages"
IN_FIT = f"""Thread 0x00007f00 (most recent call first):
  File "{STDLIB}/threading.py", line 320 in wait
  File "{SITE}/torch/distributed/distributed_c10d.py", line 2900 in all_reduce
  File "{SITE}/zrun/core/hooks/dynamo.py", line 134 in hooked
  File "{SITE}/lightning/fabric/utilities/distributed.py", line 220 in <lambda>
  File "{SITE}/lightning/fabric/utilities/distributed.py", line 221 in _sync_ddp
  File "{SITE}/lightning/pytorch/trainer/trainer.py", line 560 in fit
  File "/home/u/project/train.py", line 32 in <module>
  File "{SITE}/hydra/main.py", line 94 in decorated_main
"""


def test_the_innermost_function_of_a_library_below_the_users_line_is_named() -> None:
    frames = functions_in(IN_FIT)
    assert CODE.library_call(frames) == "lightning.fabric.utilities.distributed._sync_ddp"
    assert CODE.library_call(frames, in_torch=True) == "torch.distributed.distributed_c10d.all_reduce"
    assert CODE.library_call([*frames[:3], *frames[-2:]]) is None, "hydra only calls the user's code"


def test_functions_are_read_from_py_spy_too() -> None:
    spied = f'Thread 7 (idle): "MainThread"\n    acquire ({SITE}/filelock/__init__.py:9)\n    main (train.py:3)\n'
    assert CODE.library_call(functions_in(spied)) == "filelock.acquire"


def test_torch_is_not_user_code_wherever_it_is_installed(tmp_path):
    project = tmp_path / "torch"
    (project / "deps").mkdir(parents=True)
    (project / "deps/torch").symlink_to(Path(find_spec("torch").origin).parent)
    code = UserCode((f"{project}/",))

    frames = [(f"{project}/deps/torch/cuda/__init__.py", "synchronize"), (f"{project}/layers/torch/model.py", "run")]
    assert [code.is_user_file(file) for file, _ in frames] == [False, True]
    assert code.library_call(frames, in_torch=True) == "torch.cuda.synchronize"
