"""What identifies a command, and how two identities compare. Pure.

A repeated command continues its earlier run, although some of its words change by themselves. `--port=29617` and
`--port=29733` have different *texts*, but the same *shape*, `--port=<port>`, and so count as the same. Two temporary
files count as the same if their contents are. reading.py makes the Values.
"""

import hashlib
import json
from dataclasses import dataclass
from json.encoder import encode_basestring_ascii

import msgspec

from zrun.spec.identity.variables import never_counts


def digest(value: object) -> str:
    return _digest_of_json(json.dumps(value, sort_keys=True))


def _salted_digest(salt: str, text: str) -> str:
    """Return `digest([salt, text])`, but faster: a launch needs one for each variable and each earlier run."""
    return _digest_of_json(f"[{encode_basestring_ascii(salt)}, {encode_basestring_ascii(text)}]")


def _digest_of_json(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]


class Value(msgspec.Struct, frozen=True, array_like=True):
    """One word of a command line, or the value of one variable.

    Attributes:
        text: The value as it was given.
        shape: The text without the parts that may differ.
        content: A digest of the temporary file or folder that it names, or of the file that the command has written.
        is_written: The command has written that file, so the same name may stand for another content each time.
        is_place: Results may be stored under this value, as in an output folder that is named after the time. With
            another text, they would be looked for elsewhere.

    """

    text: str
    shape: str
    content: str = ""
    is_written: bool = False
    is_place: bool = False

    def is_same(self, earlier: "Value") -> bool:
        """Whether the two values stand for the same thing.

        Equal texts do, unless the command has written that file both times, with different contents. Different texts do
        if their shapes and contents are equal.
        """
        if self.text == earlier.text:
            return self.content == earlier.content or not (self.is_written and earlier.is_written)
        return (self.shape, self.content) == (earlier.shape, earlier.content)

    def has_moved(self, earlier: "Value") -> bool:
        """Whether results that were stored under the earlier value would now be looked for elsewhere."""
        return self.text != earlier.text and (self.is_place or earlier.is_place)

    def with_hashed_texts(self, salt: str) -> "Value":
        """Return the value with digests for its texts, which may be secret."""
        text = _salted_digest(salt, self.text)
        shape = text if self.shape == self.text else _salted_digest(salt, self.shape)
        return msgspec.structs.replace(self, text=text, shape=shape)


@dataclass(frozen=True, slots=True)
class Differences:
    """How a command differs from an earlier one that has the same settings and as many words.

    Attributes:
        words: The positions of the words that differ.
        variables: The names of the variables that differ.
        has_moved: A value that counts as the same names another place now.

    """

    words: tuple[int, ...] = ()
    variables: tuple[str, ...] = ()
    has_moved: bool = False

    def __len__(self) -> int:
        return len(self.words) + len(self.variables)


class Identity(msgspec.Struct, frozen=True):
    """A command, or a launch with the command above it. `settings` is a digest of what must be exactly equal."""

    settings: str
    words: list[Value]
    variables: dict[str, Value] = {}

    def with_hashed_texts(self, salt: str) -> "Identity":
        """Return the identity as it is stored, with digests for its texts. The `salt` is the run's id."""
        variables = {name: value.with_hashed_texts(salt) for name, value in self.variables.items()}
        return Identity(self.settings, [word.with_hashed_texts(salt) for word in self.words], variables)

    def compare(self, earlier: "Identity") -> Differences | None:
        """Return how this identity differs, or None if it has other settings or another number of words."""
        if self.settings != earlier.settings or len(self.words) != len(earlier.words):
            return None
        word_pairs = list(zip(self.words, earlier.words, strict=True))
        variable_pairs = {
            name: (now, earlier.variables[name]) for name, now in self.variables.items() if name in earlier.variables
        }
        return Differences(
            tuple(position for position, (now, before) in enumerate(word_pairs) if not now.is_same(before)),
            self.changed_variables(earlier),
            any(now.has_moved(before) for now, before in (*word_pairs, *variable_pairs.values())),
        )

    def changed_variables(self, earlier: "Identity") -> tuple[str, ...]:
        """Return the names of the variables that were changed, added or removed."""
        shared = self.variables.keys() & earlier.variables.keys()
        changed = {name for name in shared if not self.variables[name].is_same(earlier.variables[name])}
        added = self.variables.keys() - shared
        # An earlier release may have recorded a variable that this one ignores. Its absence now is no change.
        removed = {name for name in earlier.variables.keys() - shared if not never_counts(name)}
        return tuple(sorted(changed | added | removed))
