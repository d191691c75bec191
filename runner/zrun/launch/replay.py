"""Replays one batch by running the job's script in a single foreground process.

The script sees a world size of one, with no agent and no checkpoints. Session exits after the batch.
"""

import json
import subprocess
import sys
from dataclasses import replace

from zrun.agent.launch.torchrun import python_of
from zrun.client.lookup import read_json
from zrun.core import env
from zrun.core.batches.batch_id import BatchId
from zrun.core.errors import Exit, UsageError
from zrun.core.host.ports import free_port
from zrun.core.interpreters import RANK_PATH
from zrun.core.ipc.settings import RankSettings
from zrun.core.run_dir import RunFolder
from zrun.formats.batches.index import DataFacts
from zrun.formats.checkpoint import start_seed
from zrun.launch.start import credentials
from zrun.migrations.spec import read_stored_spec
from zrun.spec.copied_job import copy_variables, in_copy
from zrun.spec.job import JobSpec, spec_from_dict


def replay_batch(run: RunFolder, facts: DataFacts, skip: list[str], batch: str, *, debug: bool) -> int:
    """Replay a batch and return 0 if the script succeeds. Raises UsageError for an invalid batch id.

    `facts` describes the run's data order, and `skip` has the ids of the batches that the job has skipped.
    """
    try:
        BatchId.parse(batch)
    except ValueError as error:
        raise UsageError(str(error)) from error

    spec = in_copy(credentials.supply(spec_from_dict(read_stored_spec(run))))
    left_out = sorted({*facts.skip, *skip})
    # For a stream, `ended` has the length of each finished epoch.
    request = {"batch": batch, "ended": facts.ended, "debug": debug, "seed": read_json(run.seed_file).get("seed", 0)}
    request["start_seed"] = start_seed.read(run)
    command = [python_of(spec), "-m", "zrun.worker", *spec.worker_arguments]
    try:
        process = subprocess.run(
            command,
            cwd=spec.workdir,
            env=_environment(run, spec, left_out) | {env.REPLAY: json.dumps(request)},
            check=False,
        )
    except OSError as error:
        raise UsageError(f"cannot run {command[0]} in {spec.workdir}: {error.strerror}") from error

    if process.returncode:
        print(f"zrun: the script ended with code {process.returncode} on batch {batch}", file=sys.stderr)
    return Exit.DONE if process.returncode == 0 else Exit.OWN_FAILURE


def _environment(run: RunFolder, spec: JobSpec, left_out: list[str]) -> dict[str, str]:
    """Build the environment of a single rank. Secrets come from the caller's environment."""
    # Drop the variables of an enclosing launcher. With `asked`, MPI options that the job file sets are kept.
    shell_variables, _ = env.without_launcher_variables(env.snapshot())
    job_variables, _ = env.without_launcher_variables(spec.env, asked=True)
    variables = shell_variables | job_variables
    variables |= copy_variables(spec, variables)
    settings = RankSettings(seed=spec.seed, rng=spec.rng, resume="never", save_initial=False, quarantined=left_out)
    settings = replace(settings, disable_hooks=spec.disable_hooks, is_shell_line=spec.is_shell_line)
    settings = replace(settings, seed_explicit=spec.seed_explicit, has_own_seed=spec.has_own_seed)
    return variables | {
        "PYTHONPATH": ":".join(path for path in (variables.get("PYTHONPATH", ""), str(RANK_PATH)) if path),
        **dict.fromkeys(("RANK", "LOCAL_RANK", "GROUP_RANK", "ROLE_RANK"), "0"),
        **dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_WORLD_SIZE", "ROLE_WORLD_SIZE"), "1"),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(free_port()),
        env.JOB: run.job,
        env.NAME: spec.name,
        env.SEED: str(spec.seed),
        env.SETTINGS: settings.to_json(),
    }
