"""Replaces a declared secret's value with a reference such as `(secret:HF_TOKEN)`, and back.

zrun stores, compares and shows only the reference. The value returns in the process that needs it, from the variable of
that name. The form needs no quotes in YAML, and neither a job file nor torchrun expands it.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final

from zrun.core.strings.redact import SHORTEST

CREDENTIAL_PREFIX: Final = "ZRUN_CREDENTIAL_"
"""Begins the name of a value that the job has not declared; see credentials.py."""
_REFERENCE: Final = re.compile(r"\(secret:(\w+)\)")


def reference_to(name: str) -> str:
    return f"(secret:{name})"


def has_reference(text: str) -> bool:
    return _REFERENCE.search(text) is not None


def replace_secrets_with_references(text: str, secrets: Mapping[str, str]) -> str:
    """Replace each value of `secrets`, longest first. The references that `text` already has stay as they are."""
    # A very short value, such as "1", stays in the text: replacing it everywhere would garble more than it hides.
    references = {value: reference_to(name) for name, value in secrets.items() if len(value) >= SHORTEST}
    if not references:
        return text
    values = map(re.escape, sorted(references, key=len, reverse=True))
    return re.sub("|".join([_REFERENCE.pattern, *values]), lambda match: references.get(match[0], match[0]), text)


def resolve_secret_references(text: str, variables: Mapping[str, str]) -> str:
    """Replace each reference with the value of its variable, if that is set."""
    return _REFERENCE.sub(lambda match: variables.get(match[1], match[0]), text)


def hide_words(words: Iterable[str], secrets: Mapping[str, str]) -> list[str]:
    return [replace_secrets_with_references(word, secrets) for word in words]


def reveal_words(words: Iterable[str], variables: Mapping[str, str]) -> list[str]:
    return [resolve_secret_references(word, variables) for word in words]


def hide_variables(variables: Mapping[str, str], secrets: Mapping[str, str]) -> dict[str, str]:
    return {name: replace_secrets_with_references(value, secrets) for name, value in variables.items()}


def reveal_variables(variables: Mapping[str, str]) -> dict[str, str]:
    """Resolve the references in an environment, which also has the secrets themselves."""
    return {name: resolve_secret_references(value, variables) for name, value in variables.items()}
