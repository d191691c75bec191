"""`zrun bundle`: packs what a bug report needs into one archive."""

import io
import tarfile
import time
from pathlib import Path

import click

from zrun.cli.commands.job_choice import announce_choice
from zrun.cli.housekeeping.bundle import collect
from zrun.cli.options import complete_job, json_option
from zrun.cli.output import console
from zrun.client.lookup import find
from zrun.core.errors import Exit, UsageError


@click.command("bundle")
@click.argument("job", required=False, shell_complete=complete_job)
@click.option("-o", "--output", type=click.Path(path_type=Path), metavar="FILE", help="Default: JOB-bundle.tar.gz.")
@click.option("--lines", type=click.IntRange(min=1), default=200, show_default=True, help="Last lines of each log.")
@json_option
def bundle(job: str | None, output: Path | None, lines: int, as_json: bool) -> int:
    """Pack a job's verdict, incidents, log tails and versions for a bug report, without tokens or secrets."""
    target = find(job)
    announce_choice(job, target)
    files = collect(target, target.local_folder(), lines)
    path = output or Path(f"{target.job}-bundle.tar.gz")

    try:
        with tarfile.open(path, "x:gz") as archive:
            for name, text in files.items():
                data = text.encode("utf-8", "replace")
                entry = tarfile.TarInfo(f"{target.job}/{name}")
                entry.size = len(data)
                entry.mtime = int(time.time())
                archive.addfile(entry, io.BytesIO(data))
    except OSError as error:
        raise UsageError(f"{path} cannot be written: {error.strerror}", "choose another file with --output") from error

    if as_json:
        console.put_json({"path": str(path), "files": [*files]})
    else:
        console.put(str(path))
    console.say(
        f"zrun: {len(files)} files. They show paths, host names and your script's output; look before you share"
    )
    return Exit.DONE
