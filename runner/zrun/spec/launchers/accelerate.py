"""Translates `accelerate launch`.

Its options and configuration files become environment variables that differ between versions, so the job's own
Accelerate computes them.

accelerate_probe.py asks it, without starting anything. The `answer` has these keys:

    options       every option's value, with the configuration file and the defaults applied
    given         the names of the options on the command line
    used          the names of the options that Accelerate has read to build the environment
    environment   the variables that the ranks would get
    distributed   whether Accelerate has chosen its multi-GPU or DeepSpeed launcher
    configured    whether there is a configuration file

`translation.set(field, value, origin)` records a field of the job. With an empty origin, the value is only a default,
which the job file may override.
"""

import json
import subprocess
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.interpreters import default_python
from zrun.spec.launchers.translation import Translation
from zrun.spec.syntax.problem import Wrong

_TIMEOUT_S: Final = 300.0
_MARKER: Final = "zrun-accelerate "
"""Begins the line of the probe's output that holds its answer."""
# The beginnings and the ends of the names of the variables that the job takes from Accelerate.
_PREFIXES: Final = ("ACCELERATE_", "FSDP_", "MEGATRON_LM_", "PARALLELISM_CONFIG_", "NCCL_", "OMP_NUM", "PYTHONPATH")
_DEVICE_SUFFIXES: Final = ("_VISIBLE_DEVICES", "_VISIBLE_MODULES", "_VISIBLE_CORES", "ZE_AFFINITY_MASK")

_RENDEZVOUS_OPTIONS: Final = ("machine_rank", "main_process_ip", "main_process_port", "same_network", "rdzv_backend")
_HOST_OPTIONS: Final = ("deepspeed_hostfile", "deepspeed_inclusion_filter", "deepspeed_exclusion_filter")
_HANDLED_OPTIONS: Final = ("config_file", "multi_gpu", "use_deepspeed", "training_script", "training_script_args")
"""These take effect by other means than a variable, so they need no notice."""


def translate(translation: Translation, words: list[str]) -> None:
    """Translate the words after `accelerate launch`. Raises Wrong."""
    answer = _ask_accelerate(translation, words)
    options = answer["options"]
    explicit_options = answer["given"]
    for name in _HOST_OPTIONS:
        if options.get(name):
            raise Wrong(f"Accelerate's {name} is not supported", "remove it, and use placement.hosts")

    for name, value in answer["environment"].items():
        is_launch_variable = name.startswith(_PREFIXES) or name.endswith(_DEVICE_SUFFIXES)
        if not is_launch_variable:
            continue  # for example, a library that Accelerate imports has set it
        if translation.environment.get(name) == value:
            continue  # the ranks inherit it anyway
        # The option that would have set this variable: `--mixed_precision` for ACCELERATE_MIXED_PRECISION.
        option = "gpu_ids" if name.endswith(_DEVICE_SUFFIXES) else name.removeprefix("ACCELERATE_").lower()
        translation.set(f"env.{name}", value, f"--{option}" if option in explicit_options else "")

    _translate_size(translation, answer)
    for name in explicit_options:
        if name in _RENDEZVOUS_OPTIONS:
            translation.note_ignored_option(f"--{name}", "zrun connects the ranks itself, on a free port")
        elif name in answer["used"] or name in _HANDLED_OPTIONS:
            continue  # it has taken effect, for example through the variables above
        elif name == "max_restarts":
            translation.set("restart.max_restarts", str(options[name]), f"--{name}")
        elif name == "gradient_accumulation_steps":
            translation.set("env.ACCELERATE_GRADIENT_ACCUMULATION_STEPS", str(options[name]), f"--{name}")
            translation.notices.append(f"applying --{name}, which `accelerate launch` applies only with DeepSpeed")
        else:
            translation.note_ignored_option(f"--{name}", "it does not reach the script in this configuration")

    program = [options["training_script"], *options["training_script_args"]]
    translation.set_program(program, module=bool(options["module"]), no_python=bool(options["no_python"]))


def _translate_size(translation: Translation, answer: dict[str, Any]) -> None:
    """Set `nodes` and `nproc_per_node`. Accelerate's `num_processes` counts the ranks of all machines."""
    options = answer["options"]
    explicit_options = answer["given"]
    processes = options["num_processes"] or 0
    machines = options["num_machines"] or 1
    if machines > 1 or "num_machines" in explicit_options:
        translation.set("nodes", str(machines), "--num_machines" if "num_machines" in explicit_options else "")
    if processes % machines:
        raise Wrong(f"num_processes ({processes}) is not a multiple of num_machines ({machines})")

    # Without a configuration, Accelerate starts several processes wherever it finds several GPUs.
    # If the job is for other nodes, this machine's answer therefore says nothing.
    depends_on_gpus = translation.for_other_nodes and processes > 1 and not answer["configured"]
    may_start_several = answer["distributed"] or options["cpu"] or options.get("use_cpu") or depends_on_gpus
    if not may_start_several:
        translation.set("nproc_per_node", "1")
        if processes > 1:
            translation.note_ignored_option(
                "num_processes", "Accelerate would start one process here; add --multi_gpu or --cpu"
            )
    elif processes:
        origin = "--num_processes" if "num_processes" in explicit_options else ""
        translation.set("nproc_per_node", str(processes // machines), origin)


def _ask_accelerate(translation: Translation, words: list[str]) -> dict[str, Any]:
    """Run accelerate_probe.py in the job's interpreter, and return its answer."""
    python = translation.python or default_python()
    probe = Path(__file__).with_name("accelerate_probe.py").read_text()
    try:
        process = subprocess.run(
            [python, "-c", probe, *words],
            cwd=translation.workdir,
            # The variables of an enclosing launcher, such as RANK, would mislead Accelerate.
            env=env.without_launcher_variables(translation.environment)[0],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            errors="replace",
            timeout=_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise Wrong(f"{python} did not import Accelerate within {_TIMEOUT_S:.0f} s") from None

    for line in process.stdout.splitlines():
        if line.startswith(_MARKER):
            answer: dict[str, Any] = json.loads(line.removeprefix(_MARKER))
            return answer

    error = (process.stderr.strip().splitlines() or ["it would start nothing"])[-1]
    hint = f"install it for {python}, or set python" if error.startswith("ModuleNotFoundError") else ""
    raise Wrong(f"accelerate launch: {error}", hint)
