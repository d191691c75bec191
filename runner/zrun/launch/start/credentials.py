"""Takes the credentials out of a job just before its run stores it, and supplies them again for a resume.

A launch chooses its run with the job as it was given. Its supervisor then inherits the values as variables, like
declared secrets, and the coordinator puts them back into the job that it sends to the agents.
"""

from zrun.client import credential_store
from zrun.client.stored import read_spec
from zrun.core import env
from zrun.core.errors import UsageError
from zrun.core.run_dir import RunFolder
from zrun.core.strings import credentials
from zrun.spec.job import JobSpec
from zrun.spec.secret_values import hide_credentials, reveal_credentials


def withhold(folder: RunFolder, spec: JobSpec) -> JobSpec:
    """Return the job to store in the run. Its credentials go into the state directory and this process's variables."""
    hidden, values = hide_credentials(spec)
    stored = read_spec(folder)
    in_clear: dict[str, str] = {}
    credentials.hide_in_words(stored["run"], in_clear)
    credentials.hide_in_variables(stored["env"], in_clear)
    if values.keys() <= in_clear.keys():  # a run of 0.11.0 has them in its journal anyway, and resumes without them
        return spec
    credential_store.keep(folder.job, values)
    env.set_or_unset(values)
    return hidden


def supply(spec: JobSpec) -> JobSpec:
    """Give this process the credentials to which the job refers, and return the job with them. Raises UsageError."""
    values = credential_store.find(spec.credential_names)
    if missing := [name for name in spec.credential_names if name not in values]:
        labels = ", ".join(map(credentials.label_of, missing))
        raise UsageError(
            f"the job needs {labels}: zrun keeps credentials only on the account that has started it",
            f"repeat the original command, or give each here: {'; '.join(f'export {name}=...' for name in missing)}",
        )
    env.set_or_unset(values)
    return reveal_credentials(spec, values)
