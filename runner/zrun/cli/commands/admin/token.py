"""`zrun token`: prints a coordinator's admin token, or creates a scoped or join token."""

import secrets
import time
from pathlib import Path

import click

from zrun.cli.commands.job_choice import announce_choice
from zrun.cli.options import FILE, FOLDER, coordinator_option, job_argument, json_option, parse_duration
from zrun.cli.output import console
from zrun.client.lookup import Target, find, read_address, read_token, token_from_env
from zrun.core import env
from zrun.core.auth.tokens import Grant, Scope, derive_scoped_token
from zrun.core.auth.workload import UID, Workload
from zrun.core.errors import NotFoundError, UsageError
from zrun.core.host import atomic_files
from zrun.core.ids import JOB_ID
from zrun.core.run_dir import RunFolder


@click.command()
@job_argument
@click.option(
    "--dir", "directory", type=FOLDER, help="Directory of a standalone coordinator. Its token is created if missing."
)
@click.option(
    "--scope",
    type=click.Choice([scope.value for scope in Scope if scope is not Scope.WORKLOAD]),
    default=Scope.ADMIN.value,
    help=(
        "admin (default): full access. viewer: read all jobs. agent: join as a node. worker: read only JOB, and "
        "request its saves, preemption or stack traces."
    ),
)
@click.option("--join", is_flag=True, help="Create a single-use token that lets one agent join.")
@click.option(
    "--valid",
    metavar="T",
    help="Lifetime of a join token (default: 1h) or a scoped token (default: until the admin token changes).",
)
@click.option(
    "--workload",
    metavar="UID",
    help="Create a token for the pods of one Kubernetes Job named JOB, from the admin token in the environment.",
)
@click.option("--output", type=FILE, help="With --workload: write to this file.")
@coordinator_option
@json_option
def token(
    job: str | None,
    directory: Path | None,
    scope: str,
    join: bool,
    valid: str | None,
    workload: str | None,
    output: Path | None,
    coordinator: str | None,
    as_json: bool,
) -> int:
    """Print the access token of JOB's coordinator, or of a standalone coordinator with --dir."""
    if join:
        return _create_join_token(
            directory, coordinator or env.get(env.COORDINATOR), parse_duration(valid or "1h"), as_json
        )

    if workload is not None:
        access_token = _derive_for_workload(
            job or "", workload, make_token(directory) if directory else token_from_env(), valid
        )
        if output is not None:
            atomic_files.write_bytes(output, f"{access_token}\n".encode(), mode=0o600)
        elif as_json:
            console.put_json({"token": access_token})
        else:
            console.put(access_token)
        return 0

    if output is not None:
        raise UsageError("--output needs --workload", "redirect the output instead")
    if directory is not None:
        owner_fields = {"dir": str(directory)}
        access_token = make_token(directory)
        job_id = job or ""
    else:
        target = find(job)
        announce_choice(job, target)
        owner_fields = {"job": target.job}
        access_token = _read_admin_token(target)
        job_id = target.job

    # So far this is the admin token. Narrower tokens are computed from it, without asking the coordinator.
    if scope != Scope.ADMIN:
        access_token = _derive_scoped(access_token, Scope(scope), job_id, valid)
    elif valid:
        raise UsageError("the admin token cannot expire", "use --valid with --scope viewer, agent or worker")
    if as_json:
        console.put_json({**owner_fields, "token": access_token})
    else:
        console.put(access_token)
    return 0


def _derive_for_workload(name: str, uid: str, admin_token: str, valid: str | None) -> str:
    """Return a token for the pods of the Kubernetes Job with this name and uid."""
    if not (name and UID.fullmatch(uid)):
        raise UsageError("a workload's token needs the job's name and a uid", "zrun token NAME --workload UID")
    if not admin_token:
        raise UsageError("the admin token is not known", f"set {env.TOKEN_FILE}, or pass --dir")
    return derive_scoped_token(admin_token, Workload(name, uid).grant(_expiry_time(valid)))


def _expiry_time(valid: str | None) -> int:
    """Return the Unix time at which a lifetime such as "1h" ends, or 0 for no limit."""
    return int(time.time() + parse_duration(valid)) if valid else 0


def _derive_scoped(admin_token: str, scope: Scope, job: str, valid: str | None) -> str:
    """Return a token for `scope` that lasts for the duration `valid`."""
    expires_at = _expiry_time(valid)
    if scope is not Scope.WORKER:
        return derive_scoped_token(admin_token, Grant(scope, expires_at=expires_at))
    if not JOB_ID.fullmatch(job):
        raise UsageError("a worker token requires a job", "pass the full job id: zrun token JOB --scope worker")
    return derive_scoped_token(admin_token, Grant(scope, job, expires_at))


def _read_admin_token(target: Target) -> str:
    """Return a standalone coordinator's token from the environment, or else the token in the run's directory."""
    admin_token = ""
    if target.coordinator:
        admin_token = token_from_env()
    elif target.folder:
        admin_token = read_token(target.folder)
    if not admin_token:
        hint = "" if target.coordinator else "a run has one only until its job ends; `zrun dashboard` still shows it"
        raise NotFoundError(f"no token is known for {target.job}", hint)
    return admin_token


def _create_join_token(directory: Path | None, address: str, valid_s: float, as_json: bool) -> int:
    """Ask the running coordinator for a single-use token, and print it."""
    from zrun.client.http import Client

    if directory is not None:
        folder = RunFolder(directory)
        address = read_address(folder) or ""
        admin_token = read_token(folder)
    else:
        admin_token = token_from_env()
    if not address:
        raise UsageError(
            "--join requires a running coordinator", "pass --dir DIR or --coordinator URL, or set ZRUN_COORDINATOR"
        )

    with Client(address, admin_token) as client:
        response = client.call("POST", "/api/nodes/join-token", body={"valid_s": valid_s})
    if as_json:
        console.put_json({**response, "address": address})
    else:
        console.say(f"save this token to FILE on the new node, then run: zrun agent --join {address} --token-file FILE")
        console.put(response["token"])
    return 0


def make_token(directory: Path) -> str:
    """Return the token in `directory`, creating it with mode 0600 if needed."""
    directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    path = directory / "token"
    try:
        atomic_files.create_exclusive(path, secrets.token_hex(32).encode() + b"\n")
    except FileExistsError:
        pass  # keep the existing token
    return path.read_text().strip()
