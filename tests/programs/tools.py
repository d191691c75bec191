"""The tools that test_tools.py runs by their own commands, and what it requires of each."""

import json
from dataclasses import dataclass, field
from pathlib import Path

HERE = Path(__file__).parent
NEED_OLDER_PYTHON = {"axolotl", "chemprop", "ignite", "keras", "lerobot", "llamafactory", "nnunet", "ray", "swift"}
"""The tools that pin a package without a build for the newest Python."""


@dataclass(frozen=True)
class PlannedFault:
    kind: str
    step: int
    """The fault comes before this step's update."""
    own_save: int
    """The step of the tool's newest checkpoint by then. A resume must not go back further."""


@dataclass(frozen=True, kw_only=True)
class Tool:
    title: str
    packages: str
    """The file in requirements/, whose first pin is the tool."""
    shown: str
    """The command as the manual shows it, without `zrun` and its options."""
    command: str
    """Runs in a folder below the inputs. `{bin}` is the folder of the tool's commands, and `{port}` a free port."""
    options: tuple[str, ...] = ()
    """zrun's own."""
    ranks: int = 2
    steps: int
    counts_anew: bool = False
    """The tool's own resume trains all of its steps once more."""
    faults: tuple[PlannedFault, ...]
    source: str = "zrun"
    """Where zrun must promise that a restart continues, as `resume_point` names it."""
    first_source: str | None = None
    """The same at the first fault, if zrun learns only from a restart that the tool finds its checkpoint."""
    names_the_rank: bool = True
    """Whether zrun must name the rank that a fault has struck."""
    is_repeatable: bool = True
    """Whether two undisturbed runs have the same weights."""
    exact_outputs: tuple[str, ...] = ()
    """The files that must equal an undisturbed run's, as must the weights after each step. Empty if it is not exact."""
    inputs: str | None = None
    """The script in inputs/ that writes the model and the data."""
    files: dict[str, str] = field(default_factory=dict)
    env: dict[str, str] = field(default_factory=dict)
    needs_torchvision: bool = False


LORA = {"learning_rate": 0.01, "lora_dropout": 0.1, "max_steps": 16, "save_steps": 4, "output_dir": "output"}
TRAINER = LORA | {
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 1,
    "report_to": "none",
    "use_cpu": True,
    "ddp_backend": "gloo",
    "optim": "adamw_torch",
}
LLAMA_FACTORY = TRAINER | {
    "model_name_or_path": "../model",
    "stage": "sft",
    "do_train": True,
    "finetuning_type": "lora",
    "dataset": "sums",
    "dataset_dir": "..",
    "template": "default",
    "overwrite_output_dir": True,
}
SWIFT = TRAINER | {
    "model": "../model",
    "model_type": "qwen2",
    "template": "default",
    "tuner_type": "lora",
    "dataset": "../sums.json",
    "torch_dtype": "float32",
    "dataloader_num_workers": 0,
}
AXOLOTL = LORA | {
    "base_model": "../model",
    "datasets": [{"path": "../sums.json", "type": "alpaca"}],
    "dataset_num_proc": 1,
    "sequence_len": 512,
    "sample_packing": True,
    "micro_batch_size": 1,
    "gradient_accumulation_steps": 1,
    "num_epochs": 4,
    "warmup_steps": 0,
    "seed": 1,
    "adapter": "lora",
    "peft_init_lora_weights": "pissa",  # axolotl does not seed a random adapter
    "lora_r": 4,
    "lora_alpha": 8,
    "lora_target_linear": True,
    "lora_mlp_kernel": False,  # these three need CUDA
    "lora_qkv_kernel": False,
    "lora_o_kernel": False,
    "optimizer": "adamw_torch",
    "bf16": False,
    "max_memory": {"cpu": "1GiB"},  # or several ranks would load the model onto GPUs
    "ddp_backend": "gloo",
}
TORCHTUNE = {
    "output_dir": "output",
    "model": {
        "_component_": "torchtune.models.qwen2.qwen2",
        "vocab_size": 264,
        "num_layers": 1,
        "num_heads": 2,
        "num_kv_heads": 2,
        "embed_dim": 16,
        "intermediate_dim": 32,
        "max_seq_len": 512,
    },
    "tokenizer": {
        "_component_": "torchtune.models.qwen2.qwen2_tokenizer",
        "path": "../vocab.json",
        "merges_file": "../merges.txt",
        "special_tokens_path": "../special.json",
    },
    "dataset": {"_component_": "torchtune.datasets.alpaca_dataset", "source": "json", "data_files": "../sums.json"},
    "checkpointer": {
        "_component_": "torchtune.training.FullModelHFCheckpointer",
        "checkpoint_dir": "../model",
        "checkpoint_files": ["model.safetensors"],
        "output_dir": "output",
        "model_type": "QWEN2",
    },
    "optimizer": {"_component_": "torch.optim.AdamW", "lr": 0.01},
    "loss": {"_component_": "torch.nn.CrossEntropyLoss"},
    "metric_logger": {"_component_": "torchtune.training.metric_logging.DiskLogger", "log_dir": "output/logs"},
    "resume_from_checkpoint": False,
    "seed": 1,
    "shuffle": True,
    "batch_size": 3,
    "epochs": 5,
    "max_steps_per_epoch": None,
    "gradient_accumulation_steps": 1,
    "optimizer_in_bwd": False,
    "enable_activation_checkpointing": False,
    "compile": False,
    "device": "cpu",
    "dtype": "fp32",
}
WITH_HANG = (PlannedFault("kill", 7, 4), PlannedFault("hang", 10, 8), PlannedFault("preempt", 11, 8))
BETWEEN_TENS = (PlannedFault("kill", 16, 10), PlannedFault("preempt", 34, 30))

LEROBOT = (
    "accelerate launch --multi_gpu --num_processes=2 --main_process_port={port} {bin}/lerobot-train"
    " --dataset.repo_id=local/random --dataset.root=../episodes --output_dir=output --steps=60 --save_freq=10"
    " --batch_size=4 --num_workers=1 --policy.type=act --policy.device=cpu --policy.push_to_hub=false"
    " --policy.dim_model=16 --policy.n_heads=2 --policy.dim_feedforward=16 --policy.n_encoder_layers=1"
    " --policy.n_vae_encoder_layers=1 --policy.chunk_size=4 --policy.n_action_steps=4 --wandb.enable=false"
)
RL_ZOO = (
    "python -m rl_zoo3.train --algo sac --env Pendulum-v1 --seed 1 --n-timesteps 70 --save-freq 10 --eval-freq 25"
    " --eval-episodes 1 --hyperparams learning_starts:10 batch_size:8 buffer_size:100 policy_kwargs:dict(net_arch=[8])"
)

TOOLS = {
    "llamafactory": Tool(
        title="LLaMA-Factory",
        packages="llamafactory",
        shown="llamafactory-cli train sft.yaml",
        command="llamafactory-cli train ../sft.yaml",
        exact_outputs=("output/checkpoint-16/adapter_model.safetensors",),
        files={
            "sft.yaml": json.dumps(LLAMA_FACTORY),
            "dataset_info.json": json.dumps({"sums": {"file_name": "sums.json"}}),
            "site/torchaudio.py": "",  # it is imported, but needed only for sound
        },
        env={"NPROC_PER_NODE": "2", "FORCE_TORCHRUN": "1"},  # as with several GPUs
        steps=16,
        faults=WITH_HANG,
        inputs="sums.py",
    ),
    "swift": Tool(
        title="ms-swift",
        packages="swift",
        shown="swift sft …",
        command="swift sft " + " ".join(f"--{name} {value}" for name, value in SWIFT.items()),
        exact_outputs=("output/*/checkpoint-16/adapter_model.safetensors",),
        env={"NPROC_PER_NODE": "2"},
        steps=16,
        faults=WITH_HANG,
        inputs="sums.py",
    ),
    "axolotl": Tool(
        title="axolotl",
        packages="axolotl",
        shown="axolotl train lora.yaml",
        command="axolotl train ../lora.yaml -- --multi_gpu --num_processes=2 --main_process_port={port}",
        exact_outputs=("output/adapter_model.safetensors", "output/checkpoint-16/tokens_state.json"),
        files={"lora.yaml": json.dumps(AXOLOTL)},
        env={"ACCELERATE_USE_CPU": "true", "AXOLOTL_DO_NOT_TRACK": "1"},
        steps=16,
        faults=(PlannedFault("kill", 7, 4), PlannedFault("preempt", 11, 8)),
        inputs="sums.py",
    ),
    "chemprop": Tool(
        title="chemprop",
        packages="chemprop",
        shown="chemprop train …",
        command="chemprop train --data-path ../molecules.csv --output-dir output --accelerator cpu --devices 2"
        " --epochs 8 --batch-size 4 --message-hidden-dim 8 --ffn-hidden-dim 8 --dropout 0.1 --pytorch-seed 1",
        steps=40,
        faults=(PlannedFault("kill", 13, 10), PlannedFault("preempt", 23, 20)),
        exact_outputs=("output/model_0/best.pt", "output/model_0/test_predictions.csv"),
        inputs="molecules.py",
    ),
    "nnunet": Tool(
        title="nnU-Net",
        packages="nnunet",
        shown="nnUNetv2_train 1 2d 0",
        command="nnUNetv2_train 1 2d 0 -tr ShortTrainer -device cpu",
        ranks=1,  # several need CUDA
        steps=60,
        faults=(PlannedFault("kill", 21, 12), PlannedFault("preempt", 33, 24)),
        source="script",
        is_repeatable=False,
        inputs="squares.py",
        env={
            "nnUNet_raw": "{top}/raw",
            "nnUNet_preprocessed": "{top}/preprocessed",
            "nnUNet_results": "output",
            "nnUNet_extTrainer": str(HERE / "drivers/nnunet"),
            "nnUNet_n_proc_DA": "1",
            "nnUNet_def_n_proc": "1",
        },
        needs_torchvision=True,
    ),
    "rl_zoo": Tool(
        title="RL Zoo",
        packages="rl_zoo",
        shown="python -m rl_zoo3.train --algo sac …",
        command=RL_ZOO,
        options=("--restart-args=--trained-agent {checkpoint}",),
        ranks=1,
        steps=60,
        counts_anew=True,
        faults=(PlannedFault("kill", 16, 9), PlannedFault("preempt", 34, 28)),  # it saves before the tenth update
        source="script",
    ),
    "lerobot": Tool(
        title="LeRobot",
        packages="lerobot",
        shown="accelerate launch $(which lerobot-train) …",
        command=LEROBOT,
        steps=60,
        faults=BETWEEN_TENS,
        source="script",
        inputs="episodes.py",
        needs_torchvision=True,
    ),
    "keras": Tool(
        title="Keras",
        packages="keras",
        shown="torchrun --nproc-per-node 2 train.py",
        command="torchrun --standalone --nproc-per-node 2 ../train.py",
        steps=70,
        faults=(PlannedFault("kill", 26, 20), PlannedFault("preempt", 44, 40)),
        source="start",  # zrun sees neither its steps nor its saves
        files={"train.py": (HERE / "drivers/keras_fit.py").read_text()},
        env={"KERAS_BACKEND": "torch", "KERAS_HOME": "{top}/keras"},
    ),
    "composer": Tool(
        title="Composer",
        packages="composer",
        shown="composer -n 2 train.py",
        command="composer -n 2 --master_port {port} ../train.py",
        steps=60,
        faults=BETWEEN_TENS,
        source="script",
        first_source="start",
        exact_outputs=("model.pt",),
        files={"train.py": (HERE / "drivers/composer_fit.py").read_text()},
        needs_torchvision=True,
    ),
    "ray": Tool(
        title="Ray Train",
        packages="ray",
        shown="python train.py",
        command="python ../train.py",
        steps=60,
        faults=BETWEEN_TENS,
        source="start",  # Ray copies each save out of a temporary folder, in native code
        names_the_rank=False,  # zrun reports the error that the driver then raises, as rank 0's
        exact_outputs=("model.pt",),
        files={
            "train.py": (HERE / "drivers/ray_train.py").read_text(),
            "ray_bootstrap_config.yaml": "{}",  # or Ray asks the clouds' metadata services, even without statistics
        },
        env={
            "HOME": "{top}",
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # on Linux too, Ray then binds to loopback
        },
    ),
    "ignite": Tool(
        title="Ignite",
        packages="ignite",
        shown="torchrun --nproc-per-node 2 train.py",
        command="torchrun --standalone --nproc-per-node 2 ../train.py",
        options=("--restart-args=--resume_from={checkpoint}",),
        steps=60,
        faults=BETWEEN_TENS,
        source="script",
        files={"train.py": (HERE / "drivers/ignite_fit.py").read_text()},
    ),
    "torchtune": Tool(
        title="torchtune",
        packages="torchtune",
        shown="tune run full_finetune_single_device …",
        command="tune run full_finetune_single_device --config ../full.yaml",
        options=("--restart-args=resume_from_checkpoint=True checkpointer.checkpoint_files=[{checkpoint}]",),
        ranks=1,
        steps=60,
        faults=(PlannedFault("kill", 18, 12), PlannedFault("preempt", 28, 24)),
        source="script",
        exact_outputs=("output/epoch_4/*.safetensors",),
        files={"full.yaml": json.dumps(TORCHTUNE)},
        inputs="sums_with_vocabulary.py",
    ),
}
