"""Job names and ids.

A name is the user's, and may be in any alphabet. An id is the name in the form of a DNS label, plus a random suffix.
"""

import os
import re
import unicodedata
import zlib
from typing import Final, NewType

JobId = NewType("JobId", str)

NAME: Final = re.compile(r"[A-Za-z0-9][-A-Za-z0-9_.]{0,62}")
"""A valid job name, once the letters and digits of other alphabets are replaced by ASCII ones."""
_LONGEST_NAME_BYTES: Final = 200
"""Leaves room in a file name for what is appended to it."""
JOB_ID: Final = re.compile(r"[a-z0-9][-a-z0-9]{0,67}-[0-9a-f]{4,8}")
STORE_PROCESS_NAME: Final = "zrun-store"
"""The name by which the shim tells the host of the rendezvous store from the script's processes."""


def is_job_name(text: str) -> bool:
    plain = "".join(character if character.isascii() else _stand_in(character) for character in text)
    return bool(NAME.fullmatch(plain)) and len(text.encode()) <= _LONGEST_NAME_BYTES


def _stand_in(character: str) -> str:
    """Return the ASCII character that stands for a Unicode letter (L), number (N) or mark (M) in a match of NAME.

    Combining marks, such as Devanagari's vowel signs, may stand anywhere but first, just like `_`.
    """
    return {"L": "a", "N": "0", "M": "_"}.get(unicodedata.category(character)[0], " ")


def dns_label(name: str) -> str:
    """`GPT2_small` -> `gpt2-small`. A DNS label stays as it is, and a name that is not ASCII gets a digest."""
    digest = "" if name.isascii() else f"-{zlib.crc32(name.encode('utf-8', 'surrogatepass')):08x}"
    letters = "".join(
        character for character in unicodedata.normalize("NFKD", name) if not unicodedata.combining(character)
    )
    label = re.sub(r"[^-a-z0-9]+", "-", letters.lower()).strip("-")
    label = label[: 63 - len(digest)].rstrip("-")  # a DNS label has at most 63 characters
    return (label or "job") + digest


def to_job_name(text: str) -> str:
    """Derive a valid job name from a file name or other text."""
    return text if is_job_name(text) else dns_label(text)


def new_job_id(name: str) -> JobId:
    """`gpt2` -> `gpt2-7f3a91`: unique enough for one runs folder, short enough to type."""
    return JobId(f"{dns_label(name)}-{os.urandom(3).hex()}")


def new_incarnation_id() -> str:
    """Return an incarnation id for an agent process, by which it recognizes messages meant for a predecessor."""
    return os.urandom(6).hex()  # importing `secrets` would load OpenSSL into the shim
