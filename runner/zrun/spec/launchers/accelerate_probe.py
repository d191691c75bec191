"""Prints, as JSON, what `accelerate launch ARGUMENTS` would start. Starts nothing.

Runs in the job's interpreter, which may not have zrun installed.

Each of Accelerate's `*_launcher` functions is replaced by one that only reports. Accelerate then reads its options and
configuration as usual, and calls the one that it has chosen. accelerate.py reads the answer.
"""

import argparse
import importlib
import json
import sys
from functools import partial
from pathlib import Path
from typing import Any


def main() -> None:
    launch = importlib.import_module("accelerate.commands.launch")
    # For each supported launcher, the function that computes the ranks' environment from the options.
    # The `*_cmd_env` functions return (command, environment).
    env_builders = {
        "simple_launcher": lambda options: launch.prepare_simple_launcher_cmd_env(options)[1],
        "multi_gpu_launcher": launch.prepare_multi_gpu_env,
        "deepspeed_launcher": lambda options: launch.prepare_deepspeed_cmd_env(options)[1],
    }
    if not env_builders.keys() <= vars(launch).keys():
        sys.exit("this version of Accelerate is not supported")
    used_options: set[str] = set()

    class Recorder(argparse.Namespace):
        """Records which options Accelerate reads as it builds the ranks' environment."""

        def __getattribute__(self, name: str) -> Any:
            used_options.add(name)
            return super().__getattribute__(name)

    def report(launcher: str, options: argparse.Namespace, *_: object) -> None:
        if launcher not in env_builders or getattr(options, "mpirun_hostfile", None):
            sys.exit("TPU, SageMaker and MPI launches are not supported")

        # zrun connects the ranks itself, so these placeholders replace the user's rendezvous options.
        rendezvous = {"machine_rank": 0, "main_process_ip": "127.0.0.1", "main_process_port": 0}
        environment = env_builders[launcher](Recorder(**{**vars(options), **rendezvous}))
        # On GPUs without peer-to-peer support, the real launcher functions would add these two variables.
        if launcher != "simple_launcher" and not launch.check_cuda_p2p_ib_support():
            environment = {"NCCL_P2P_DISABLE": "1", "NCCL_IB_DISABLE": "1", **environment}

        answer = {
            "distributed": launcher != "simple_launcher",
            "configured": bool(options.config_file) or Path(launch.default_config_file).is_file(),
            "environment": environment,
            "options": vars(options),
            "given": sorted(getattr(options, "nondefault", ())),  # the options on the command line
            "used": sorted(used_options),
        }
        # The prefix lets accelerate.py find this line among whatever the libraries print.
        print("\nzrun-accelerate", json.dumps(answer, default=str))

    for name in [name for name in vars(launch) if name.endswith("_launcher")]:
        setattr(launch, name, partial(report, name))
    # The port is irrelevant here, so do not let Accelerate connect to it.
    vars(importlib.import_module("accelerate.utils.launch"))["is_port_in_use"] = lambda *_: False
    launch.launch_command(launch.launch_command_parser().parse_args(sys.argv[1:]))


if __name__ == "__main__":
    main()
