"""Fine-tuning tools by their own commands, with `zrun` in front, through a kill, a hang and a preemption.

The truth is the same command without zrun: the weights after each step, and the adapter file.
"""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from tests.e2e.conftest import Job

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(1800)]

BIN = Path(sys.executable).parent
STEPS = 16
FAULTS = {7: "kill", 10: "hang", 13: "preempt"}
WITHIN_S = 600
SETTINGS = {
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 1,
    "learning_rate": 0.01,
    "lora_dropout": 0.1,
    "max_steps": STEPS,
    "save_steps": 4,
    "output_dir": "output",
    "report_to": "none",
    "use_cpu": True,
    "ddp_backend": "gloo",
    "optim": "adamw_torch",
}
LLAMA_FACTORY = SETTINGS | {
    "model_name_or_path": "../model",
    "stage": "sft",
    "do_train": True,
    "finetuning_type": "lora",
    "dataset": "sums",
    "dataset_dir": "..",
    "template": "default",
    "overwrite_output_dir": True,
}
SWIFT = SETTINGS | {
    "model": "../model",
    "model_type": "qwen2",
    "template": "default",
    "tuner_type": "lora",
    "dataset": "../sums.json",
    "torch_dtype": "float32",
    "dataloader_num_workers": 0,
}
COMMANDS = {
    "llamafactory": ["llamafactory-cli", "train", "../sft.yaml"],
    "swift": ["swift", "sft", *(word for name, value in SWIFT.items() for word in (f"--{name}", str(value)))],
}


def write_inputs(top):
    """A tiny model with a tokenizer of bytes, some sums to learn, and the recorder."""
    import tokenizers
    import torch
    import transformers

    vocabulary = {letter: index for index, letter in enumerate(sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet()))}
    transformers.Qwen2Tokenizer(vocab=vocabulary | {"<|endoftext|>": 256}, merges=[]).save_pretrained(top / "model")
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2, "num_key_value_heads": 2}
    torch.manual_seed(0)
    config = transformers.Qwen2Config(vocab_size=264, num_hidden_layers=1, eos_token_id=256, **sizes)
    transformers.Qwen2ForCausalLM(config).save_pretrained(top / "model")
    sums = [{"instruction": f"{number} + 3", "input": "", "output": str(number + 3)} for number in range(36)]
    (top / "sums.json").write_text(json.dumps(sums))
    (top / "dataset_info.json").write_text(json.dumps({"sums": {"file_name": "sums.json"}}))
    (top / "sft.yaml").write_text(json.dumps(LLAMA_FACTORY))
    (top / "site").mkdir()
    (top / "site/torchaudio.py").touch()  # LLaMA-Factory imports it, but needs it only for sound
    shutil.copy(Path(__file__).with_name("drivers") / "tool_site.py", top / "site/sitecustomize.py")


def steps(folder):
    return [tuple(line.split()) for line in (folder / "steps-0").read_text().splitlines()]


def adapter(folder):
    (file,) = folder.glob(f"output/**/checkpoint-{STEPS}/adapter_model.safetensors")
    return file.read_bytes()


@pytest.mark.parametrize("tool", COMMANDS)
def test_a_tools_own_command_is_exact(tmp_path, program_packages, tool):
    packages = program_packages(tool)
    write_inputs(tmp_path)
    for script in (packages / "bin").glob(COMMANDS[tool][0]):  # the cache may come from another clone's interpreter
        (tmp_path / "bin").mkdir()
        (tmp_path / "bin" / script.name).write_text(f"#!{sys.executable}\n{script.read_text()}")
        (tmp_path / "bin" / script.name).chmod(0o755)
    env = {name: value for name, value in os.environ.items() if not name.startswith("ZRUN_")} | {
        "PATH": f"{tmp_path / 'bin'}:{BIN}:{os.environ['PATH']}",
        "PYTHONPATH": f"{tmp_path / 'site'}:{packages}",
        "XDG_STATE_HOME": str(tmp_path / "state"),
        "HF_HOME": str(tmp_path / "hub"),
        "MODELSCOPE_CACHE": str(tmp_path / "hub"),
        "HF_HUB_OFFLINE": "1",
        "OMP_NUM_THREADS": "1",
        "NPROC_PER_NODE": "2",
        "FORCE_TORCHRUN": "1",  # as with several GPUs
    }
    (reference := tmp_path / "reference").mkdir()
    done = subprocess.run(COMMANDS[tool], cwd=reference, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-5000:]
    assert len({digest for _, digest in steps(reference)}) >= STEPS - 1, "the weights do not identify the step"

    job = Job(tmp_path / "job", env)
    job.folder.mkdir()
    (job.folder / "faults").write_text(json.dumps(FAULTS))

    def launch():
        with (job.folder / f"launch-{len(job.launches) + 1}.out").open("w") as out:
            options = {"stdin": subprocess.DEVNULL, "stdout": out, "stderr": out, "start_new_session": True}
            job.launches.append(subprocess.Popen([BIN / "zrun", *COMMANDS[tool]], cwd=job.folder, env=env, **options))
        return job.launches[-1]

    try:
        command = launch()
        job.until("the preemption", lambda: (job.folder / "suffered-preempt").exists() or command.poll(), WITHIN_S)
        command.terminate()
        (job.folder / "signalled").touch()
        assert command.wait(WITHIN_S) == 105, job.output()[-5000:]
        assert launch().wait(WITHIN_S) == 0, job.output()[-5000:]
    finally:
        job.end()
    assert len(list(job.folder.glob("runs/*/verdict.json"))) == 1, "the same command began another run"
    faults = [(one["rank"], one["class"]) for one in job.verdict["incidents"] if one["rank"] and not one["suspicion"]]
    assert faults == [(1, "crash"), (1, "hang")]
    assert set(steps(job.folder)) == set(steps(reference))
    assert steps(job.folder).count(steps(reference)[0]) == 1, "the training started over"
    assert adapter(job.folder) == adapter(reference)
