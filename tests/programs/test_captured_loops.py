"""Public programs with loops of their own under --capture-loop, each killed and then preempted.

Only their sizes and data are changed. The recorder must not be restored with them.
"""

import pytest
from tests.null_gpu import build

pytest.register_assert_rewrite("tests.programs.interrupted", "tests.stories.checker")

from tests.programs.interrupted import DRIVERS, interrupt  # noqa: E402 - after the line above

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(1800)]

OPTIONS = ("--capture-loop", "--set=checkpoint.transient=[recorder.*]")
NANOGPT = ("https://github.com/karpathy/nanoGPT", "3adf61e154c3fe3fca428ad6bc3818b27a3b8291")
LECTURE = ("https://github.com/karpathy/ng-video-lecture", "52201428ed7b46804849dea0b3ccf0de9df1a5c3")


def edited(source, target, edits):
    text = source.read_text()
    for old, new in edits.items():
        assert old in text
        text = text.replace(old, new)
    target.write_text(f"import recorder\n{text}")
    return target


def check(run, exact):
    assert exact
    assert run.job.verdict["resume_risks"] == []
    assert run.console.count("from zrun's state of step") == 2


def test_nanogpt_and_its_while_loop(tmp_path, program_source):
    source = program_source(*NANOGPT)
    for split in ("train", "val"):
        (tmp_path / f"{split}.bin").write_bytes(b"".join(bytes([number * 7 % 61, 0]) for number in range(5000)))
    edits = {"configurator.py": str(source / "configurator.py"), "os.path.join('data', dataset)": repr(str(tmp_path))}
    script = edited(source / "train.py", tmp_path / "nanogpt.py", edits)
    arguments = (
        "--device=cpu --backend=gloo --compile=False --dtype=float32 --n_layer=1 --n_head=2 --n_embd=8 --block_size=8"
        " --batch_size=2 --gradient_accumulation_steps=2 --dropout=0.1 --max_iters=70 --eval_interval=20 --eval_iters=2"
    )
    # It takes a launcher's variables as the sign to use GPUs.
    script.write_text(script.read_text().replace("ddp = int(os.environ.get('RANK', -1)) != -1", "ddp = False"))
    check(*interrupt(tmp_path, script, [source], arguments, kill=16, preempt=34, options=OPTIONS))


def test_a_loop_over_a_range_of_steps(tmp_path, program_source):
    source = program_source(*LECTURE)
    sizes = {"batch_size = 64": 4, "block_size = 256": 8, "max_iters = 5000": 60, "eval_interval = 500": 13}
    sizes |= {"eval_iters = 200": 2, "n_embd = 384": 12, "n_layer = 6": 1}
    edits = {old: f"{old.split()[0]} = {new}" for old, new in sizes.items()} | {"input.txt": str(source / "input.txt")}
    script = edited(source / "gpt.py", tmp_path / "lecture.py", edits)
    check(*interrupt(tmp_path, script, [], kill=16, preempt=34, options=OPTIONS))


def test_open_clip_and_its_epoch_function_in_an_installed_package(tmp_path, program_packages):
    packages = [program_packages("open_clip"), build.packages("2.16")]  # torchvision does not load in a CPU build
    arguments = (
        "--name first --model tiny --dataset-type synthetic --train-num-samples 40 --batch-size 4 --epochs 7"
        " --workers 0 --warmup 2 --lr 0.01 --device cpu --precision fp32 --resume latest"
    )
    check(*interrupt(tmp_path, DRIVERS / "clip.py", packages, arguments, kill=16, preempt=34, options=OPTIONS))
