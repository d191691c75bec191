"""Job names and ids."""

import re
import secrets
from typing import Final, NewType

JobId = NewType("JobId", str)

NAME: Final = re.compile(r"[A-Za-z0-9][-A-Za-z0-9_.]{0,62}")
"""A valid job name."""
JOB_ID: Final = re.compile(r"[a-z0-9][-a-z0-9]{0,67}-[0-9a-f]{4,8}")
STORE_PROCESS_NAME: Final = "zrun-store"
"""The name by which the shim tells the host of the rendezvous store from the script's processes."""


def dns_label(name: str) -> str:
    """`GPT2_small` -> `gpt2-small`. A DNS label stays as it is."""
    return re.sub(r"[^-a-z0-9]+", "-", name.lower()).strip("-")[:63].rstrip("-") or "job"


def to_job_name(text: str) -> str:
    """Derive a valid job name from a file name or other text."""
    return text if NAME.fullmatch(text) else dns_label(text)


def new_job_id(name: str) -> JobId:
    """`gpt2` -> `gpt2-7f3a91`: unique enough for one runs folder, short enough to type."""
    return JobId(f"{dns_label(name)}-{secrets.token_hex(3)}")


def new_incarnation_id() -> str:
    """Return an incarnation id for an agent process, by which it recognizes messages meant for a predecessor."""
    return secrets.token_hex(6)
