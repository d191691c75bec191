"""Takes the values of a job's declared secrets out of its spec, before anything stores, compares or shows that.

Each value is replaced by a *reference* such as `(secret:HF_TOKEN)`, which the process that needs it resolves again.
A credential that the job has not declared gets a reference too, but only once its run is chosen.
"""

import json
from collections.abc import Iterator, Mapping
from typing import Any, Final

from msgspec.structs import replace

from zrun.core.resume_advice import TYPED
from zrun.core.strings import credentials
from zrun.core.strings.redact import Redactor
from zrun.core.strings.secret_references import hide_variables, hide_words, replace_secrets_with_references
from zrun.spec.job import JobSpec, spec_to_dict

_SHORTEST_REDACTED: Final = 12


def select_secrets(spec: JobSpec, variables: Mapping[str, str]) -> dict[str, str]:
    """Return the declared secrets that have a value in `variables`. Only references to those can be resolved."""
    return {name: variables[name] for name in spec.secrets if name in variables}


def hide_secrets(spec: JobSpec, variables: Mapping[str, str]) -> JobSpec:
    """Return the job with references in its arguments, variables and setup commands. `variables` has the values."""
    if not (secrets := select_secrets(spec, variables)):
        return spec

    # The option TYPED holds the command as the user typed it. It is dropped if it contains a secret.
    torchrun = spec.torchrun
    if torchrun is not None and Redactor(secrets.values()).finds_secret_in(torchrun.options.get(TYPED, "")):
        torchrun = replace(torchrun, options={name: value for name, value in torchrun.options.items() if name != TYPED})

    program_words = _count_program_words(spec.run)
    return replace(
        spec,
        run=[*spec.run[:program_words], *hide_words(spec.run[program_words:], secrets)],
        env=hide_variables(spec.env, secrets),
        setup=spec.setup and replace_secrets_with_references(spec.setup, secrets),
        restart=replace(spec.restart, args=hide_words(spec.restart.args, secrets)),
        torchrun=torchrun,
    )


def hide_credentials(spec: JobSpec) -> tuple[JobSpec, dict[str, str]]:
    """Return the job with references in place of its undeclared credentials, and their values by name."""
    values: dict[str, str] = {}
    hidden = replace(
        spec,
        run=credentials.hide_in_words(spec.run, values),
        env=credentials.hide_in_variables(spec.env, values),
        setup=spec.setup and credentials.hide_in_text(spec.setup, values),
        restart=replace(spec.restart, args=credentials.hide_in_words(spec.restart.args, values)),
    )
    return hidden, values


def reveal_credentials(spec: JobSpec, values: Mapping[str, str]) -> JobSpec:
    """Undo `hide_credentials`."""
    return replace(
        spec,
        run=[credentials.reveal(word, values) for word in spec.run],
        env={name: credentials.reveal(text, values) for name, text in spec.env.items()},
        setup=spec.setup and credentials.reveal(spec.setup, values),
        restart=replace(spec.restart, args=[credentials.reveal(word, values) for word in spec.restart.args]),
    )


def select_redacted(fields: Mapping[str, Any], secrets: Mapping[str, str]) -> dict[str, str]:
    """Return the secrets to remove from the logs and reports of the job with these stored fields.

    An undeclared password may be an ordinary word, such as `postgres` or the project's name. Removing that would also
    change the paths that the ranks report. So it must be long, and occur nowhere else in the job.
    """
    return {
        name: value
        for name, value in secrets.items()
        if not name.startswith(credentials.PREFIX)
        or (len(value) >= _SHORTEST_REDACTED and value not in json.dumps(fields, ensure_ascii=False))
    }


def describe_exposed(spec: JobSpec, variables: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each secret that `hide_secrets` has had to leave, as in a path or in another encoding."""
    # Only fields that the user has set can expose a secret. A default could match a short one by chance.
    defaults = spec_to_dict(JobSpec("", []))
    fields = {field: value for field, value in spec_to_dict(spec).items() if value != defaults[field]}
    for name in spec.secret_names:
        redactor = Redactor([variables.get(name, "")])
        if exposed_fields := [field for field, value in fields.items() if redactor.finds_secret_in(json.dumps(value))]:
            yield (
                f"warning: the value of the secret {name} will be stored with the run, in {', '.join(exposed_fields)}; "
                "have the script read it from the environment"
            )


def _count_program_words(run: list[str]) -> int:
    """Return how many words name the script or module, which zrun itself has to find."""
    if run[:1] == ["-m"]:
        return 2
    # A first word such as `TOKEN=abc` is no program, and may hold a secret.
    return 0 if not run or "=" in run[0] else 1
