"""Every way in which a comparison lets a command differ behind zrun. docs/reference/changes.md must state each.

A fault of zrun gets a fix and not a row. Keep a row's rules as narrow as that page's text.
"""

import re
from collections import Counter
from dataclasses import dataclass
from enum import Enum

from tests.transparency import rules


class Form(Enum):
    BOTH = "In both forms"
    IN_FRONT = "Only in front of a command"
    IN_PLACE = "Only in place of torchrun"


@dataclass(frozen=True, eq=False)
class Difference:
    """A row of the list: one change that the manual states, and the rules that let it pass."""

    form: Form
    subject: str
    quote: str
    """Words from the manual's statement of the change."""
    rules: tuple = ()
    always: bool = False
    """Whether it applies to every case of its form. Otherwise a case has to name it, and then has to show it."""

    def apply(self, subject, bare, zrun):
        for rule in self.rules:
            bare, zrun = rule(subject, bare, zrun)
        return bare, zrun


DIFFERENCES = []
"""The rows, in the order in which they are applied."""


def _row(form, subject, quote, *its_rules, always=False):
    DIFFERENCES.append(Difference(form, subject, quote, its_rules, always))
    return DIFFERENCES[-1]


def _variables(*names):
    return "|".join(f"variable {name}" for name in names)


_DETAIL = rb"  (?:hint:|losing|(?:at|after|waiting|where|why|hint|more|decided|next) +| {9}) .*\n"
_COLOUR = rb"(?:\x1b\[[\d;]+m)*"
_SECOND_ATTEMPT = (
    rules.becomes("starts", 1, 2),
    rules.becomes(_variables("TORCHELASTIC_RESTART_COUNT", "TORCHELASTIC_MAX_RESTARTS"), "0", "1"),
    rules.repeated_part("stdout|stderr"),
)

# In both forms

OWN_LINES = _row(
    Form.BOTH,
    "zrun's lines",
    "zrun's own lines and its verdict go to stderr",
    rules.added_text(
        "stderr|screen",
        _COLOUR + rb"\S+-[0-9a-f]{6}( SUCCEEDED| STOPPED| PREEMPTED| FAILED)?: .*\n(" + _COLOUR + rb"  .*\n)+",
    ),
    rules.added_text("stderr|screen", _COLOUR + rb"\S+-[0-9a-f]{6} SUCCEEDED: .*\n"),
    rules.added_text("stderr|screen", _COLOUR + rb"zrun: .*\n(" + _COLOUR + _DETAIL + rb")*"),
    always=True,
)
LAUNCHER_LINES = _row(
    Form.BOTH,
    "The launcher's lines",
    "torchrun's log lines and its report of a failure are missing, as are DeepSpeed's",
    rules.missing_text("stderr|screen", rb"[WE]\d{4} [\d:.]+ \d+ \S*torch/distributed/\S+\.py:\d+\] .*\n"),
    rules.missing_text(
        "stderr|screen", rb'(?s)Traceback \(most recent call last\):\s+File (\x1b\[\d+m)?"[^"]+/torchrun".*'
    ),
    rules.missing_text("stdout", rb".*\[launch\.py:\d+:main\] [Pp]rocess \d+ (spawned|exits successfully).*\n"),
)
STREAMS = _row(
    Form.BOTH,
    "Streams",
    "A rank writes to a pipe or a terminal of zrun's, so it cannot seek",
    rules.when("descriptor [12]", lambda _, zrun: re.search(r"/rank-\d+\.(out|err)-inlet, ", zrun or "")),
    rules.becomes("sys.stdout.seekable|sys.stderr.seekable", True, False),
    always=True,
)
FILES = _row(
    Form.BOTH,
    "Files",
    "`./runs/JOB/`",
    rules.added("mode runs"),
    always=True,
)
VARIABLES = _row(
    Form.BOTH,
    "Variables",
    "zrun adds [variables of its own]",
    rules.added(_variables("ZRUN_*", "PYTHONHASHSEED", "TORCH_FR_DUMP_TEMP_FILE")),
    rules.when("variable _", lambda _, zrun: (zrun or "").endswith("/zrun")),
    always=True,
)
ERROR_FILE = _row(
    Form.BOTH,
    "The error file",
    "`TORCHELASTIC_ERROR_FILE` | The variable names another path",
    rules.other_value("variable TORCHELASTIC_ERROR_FILE"),
    always=True,
)
RENDEZVOUS = _row(
    Form.BOTH,
    "The rendezvous",
    "Where the launcher would choose a value, zrun chooses one",
    rules.other_value(_variables("MASTER_PORT", "TORCHELASTIC_RUN_ID")),
)
NETWORK = _row(
    Form.BOTH,
    "The network",
    "On several nodes, zrun names the network that the nodes share",
    rules.added("variable GLOO_SOCKET_IFNAME"),
)
PROCESS = _row(
    Form.BOTH,
    "The process",
    "a few file descriptors that its programs do not inherit",
    rules.becomes("handler SIGTERM", "SIG_DFL", "zrun.watch.rank.sigterm"),
    rules.when("private descriptors", lambda bare, zrun: Counter(bare) <= Counter(zrun)),
    always=True,
)
RESTART = _row(
    Form.BOTH,
    "Faults",
    "A restart runs the script from its first line, prints its output again",
    *_SECOND_ATTEMPT,
)
PRELOADED = _row(
    Form.BOTH,
    "Imports",
    "The script may find its libraries [already imported]",
    rules.when("packages", lambda bare, zrun: bool(bare and zrun) and set(bare) < set(zrun)),
)
PREEMPTION = _row(
    Form.BOTH,
    "Preemption",
    "and repeats what comes before the training",
    rules.becomes("status", 1, 105),
    *_SECOND_ATTEMPT,
    rules.repeated_lines("stdout|stderr"),
)

# In front of a command

TAKE_OVER = _row(
    Form.IN_FRONT,
    "Finding the launcher",
    "have one more entry in `LD_PRELOAD`, in `PYTHONPATH`, or in both",
    rules.added_entry("variable LD_PRELOAD", r".*/zrun-keep-path-[^/]+\.so"),
    rules.added_entry("variable PYTHONPATH", r".*/zrun/entry/site"),
    always=True,
)
SITE_MODULE = _row(
    Form.IN_FRONT,
    "Finding the launcher",
    "In front of a command, zrun gets [a `sitecustomize` module]",
    # This does not show with an interpreter that has such a module of its own, like Debian's.
    rules.when("packages", lambda bare, zrun: bool(bare and zrun) and set(zrun) == {*bare, "sitecustomize"}),
    always=True,
)
UNBUFFERED = _row(
    Form.IN_FRONT,
    "Buffering",
    "runs as with `python -u`",
    rules.becomes("sys.std*.write_through", False, True),
    rules.becomes("sys.std*.line_buffering", True, False),
)
SESSION = _row(
    Form.IN_FRONT,
    "The session",
    "A rank leads a session of its own",
    rules.becomes("leads its session", False, True),
)
SUBSTITUTION = _row(
    Form.IN_FRONT,
    "Process substitution",
    "gets its output as a file in memory instead of a pipe",
    rules.becomes("descriptor *", "pipe, read", "/memfd:substitution (deleted), read and write"),
)
TORCHRUN_VARIABLES = _row(
    Form.IN_FRONT,
    "Other launchers",
    "also get those of torchrun's variables that describe their place",
    rules.added(_variables("RANK", "LOCAL_WORLD_SIZE", "GROUP_*", "ROLE_*", "TORCHELASTIC_*")),
)
TASKS = _row(
    Form.IN_FRONT,
    "The tasks of srun",
    "what the script does before `init_process_group` happens twice",
    rules.repeated_part("stdout"),
)

# In place of torchrun

FAILURE = _row(
    Form.IN_PLACE,
    "A failed job",
    "a failed job exits with 100",
    rules.becomes("status", 1, 100),
)
CTRL_C = _row(
    Form.IN_PLACE,
    "Ctrl-C",
    "Ctrl-C gives 130",
    rules.becomes("status", 1, 130),
)
