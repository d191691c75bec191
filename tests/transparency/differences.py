"""Every way in which a command may differ behind zrun. As a program, it prints docs/reference/differences.md.

A fault of zrun gets a fix and not a row. Keep a row's rules as narrow as its text.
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
    """A row of the manual's table. Without rules, it lets no comparison pass."""

    form: Form
    subject: str
    text: str
    rules: tuple = ()
    always: bool = False
    """Whether it applies to every case of its form. Otherwise a case has to name it, and then has to show it."""

    def apply(self, subject, bare, zrun):
        for rule in self.rules:
            bare, zrun = rule(subject, bare, zrun)
        return bare, zrun


DIFFERENCES = []
"""The rows, in the order in which they are applied and printed."""


def _row(form, subject, text, *its_rules, always=False):
    DIFFERENCES.append(Difference(form, subject, text, its_rules, always))
    return DIFFERENCES[-1]


def _variables(*names):
    return "|".join(f"variable {name}" for name in names)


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
    "zrun's own lines and its verdict go to stderr. The script's output is unchanged.",
    rules.added_text(
        "stderr|screen",
        _COLOUR + rb"\S+-[0-9a-f]{6}( SUCCEEDED| STOPPED| PREEMPTED| FAILED)?: .*\n(" + _COLOUR + rb"  .*\n)+",
    ),
    rules.added_text("stderr|screen", _COLOUR + rb"zrun: .*\n(" + _COLOUR + rb"  hint: .*\n)?"),
    always=True,
)
LAUNCHER_LINES = _row(
    Form.BOTH,
    "The launcher's lines",
    "zrun starts and ends the ranks. So torchrun's log lines and its report of a failure are missing, "
    "as are DeepSpeed's lines about each process.",
    rules.missing_text("stderr|screen", rb"[WE]\d{4} [\d:.]+ \d+ \S*torch/distributed/\S+\.py:\d+\] .*\n"),
    rules.missing_text("stderr|screen", rb'(?s)Traceback \(most recent call last\):\s+File "[^"]+/torchrun".*'),
    rules.missing_text("stdout", rb".*\[launch\.py:\d+:main\] [Pp]rocess \d+ (spawned|exits successfully).*\n"),
)
STREAMS = _row(
    Form.BOTH,
    "Streams",
    "A rank writes to a pipe or a terminal of zrun's, so it cannot seek in stdout or stderr. A closed pipe does not end "
    "the job, but output that cannot be written makes the exit code 1.",
    rules.when("descriptor [12]", lambda _, zrun: re.search(r"/rank-\d+\.(out|err)-inlet, ", zrun or "")),
    rules.becomes("sys.stdout.seekable|sys.stderr.seekable", True, False),
    always=True,
)
FILES = _row(
    Form.BOTH,
    "Files",
    "The [run directory](run-directory.md) is created in `./runs`, or in `--run-dir`.",
    rules.added("mode runs"),
    always=True,
)
VARIABLES = _row(
    Form.BOTH,
    "Variables",
    "A rank has [more variables](environment.md): `ZRUN_*`, and unless you set them, `PYTHONHASHSEED` and "
    "`TORCH_FR_DUMP_TEMP_FILE`. The shell's `_` names zrun.",
    rules.added(_variables("ZRUN_*", "PYTHONHASHSEED", "TORCH_FR_DUMP_TEMP_FILE")),
    rules.when("variable _", lambda _, zrun: (zrun or "").endswith("/zrun")),
    always=True,
)
ERROR_FILE = _row(
    Form.BOTH,
    "The error file",
    "`TORCHELASTIC_ERROR_FILE` names another path.",
    rules.other_value("variable TORCHELASTIC_ERROR_FILE"),
    always=True,
)
RENDEZVOUS = _row(
    Form.BOTH,
    "The rendezvous",
    "Where the launcher would choose `MASTER_PORT` or `TORCHELASTIC_RUN_ID`, zrun does. "
    "torch's rendezvous store ends with the first node's ranks.",
    rules.other_value(_variables("MASTER_PORT", "TORCHELASTIC_RUN_ID")),
)
PROCESS = _row(
    Form.BOTH,
    "The process",
    "A rank has [hooks and seeds](other-scripts.md#what-zrun-changes-in-the-process), a watcher thread, "
    "a handler for TERM, and a few file descriptors that its programs do not inherit. "
    "Each loader worker has one more thread and file descriptor.",
    rules.becomes("handler SIGTERM", "SIG_DFL", "zrun.watch.rank.sigterm"),
    rules.when("private descriptors", lambda bare, zrun: Counter(bare) <= Counter(zrun)),
    always=True,
)
RESTART = _row(
    Form.BOTH,
    "Faults",
    "They restart the job, unless you pass `--max-restarts 0` or [a retry cannot help](faults.md#crashes). "
    "A restart runs the script from its first line, prints its output again, and reads stdin from where it was left. "
    "`TORCHELASTIC_RESTART_COUNT` counts restarts and resumes, and `TORCHELASTIC_MAX_RESTARTS` is never less.",
    *_SECOND_ATTEMPT,
)
PRELOADED = _row(
    Form.BOTH,
    "Imports",
    "After a restart or a resume, the script may find its libraries [already imported](other-scripts.md#imports).",
    rules.when("packages", lambda bare, zrun: bool(bare and zrun) and set(bare) < set(zrun)),
)
_row(Form.BOTH, "Hangs", "They [end the attempt](watchdog.md).")
_row(
    Form.BOTH,
    "Bad samples",
    "A training sample that raises in two attempts [is replaced](bad-data.md#bad-samples).",
)
_row(
    Form.BOTH,
    "Uncaught exceptions",
    "zrun does not wait for a slow `finally` block, and at most 10 s for exit handlers.",
)
_row(
    Form.BOTH,
    "Background processes",
    "Those of a rank are killed 5 s after the ranks, so the script must wait for a last upload.",
)
_row(
    Form.BOTH,
    "Signals",
    "A closed terminal only detaches. TERM spares the script's children, and the script has "
    "[longer to save](signals.md#what-the-script-gets).",
)
PREEMPTION = _row(
    Form.BOTH,
    "Preemption",
    "zrun saves if it can, and exits with 105. The same command then "
    "[resumes](identity.md#running-a-command-again), and repeats what comes before the training.",
    rules.becomes("status", 1, 105),
    *_SECOND_ATTEMPT,
    rules.repeated_lines("stdout|stderr"),
)

# In front of a command

TAKE_OVER = _row(
    Form.IN_FRONT,
    "Finding the launcher",
    "Outside a launch, the command's processes have one more entry in `LD_PRELOAD`, in `PYTHONPATH`, or in both.",
    rules.added_entry("variable LD_PRELOAD", r".*/zrun-keep-path-[^/]+\.so"),
    rules.added_entry("variable PYTHONPATH", r".*/zrun/core/command/site"),
    always=True,
)
UNBUFFERED = _row(
    Form.IN_FRONT,
    "Buffering",
    "A Python script or tool that zrun watches runs as with `python -u`, so that a kill loses none of its output.",
    rules.becomes("sys.std*.write_through", False, True),
    rules.becomes("sys.std*.line_buffering", True, False),
)
SESSION = _row(
    Form.IN_FRONT,
    "The session",
    "A rank leads a session of its own, as under torchrun. zrun passes the terminal's signals on to it.",
    rules.becomes("leads its session", False, True),
)
SUBSTITUTION = _row(
    Form.IN_FRONT,
    "Process substitution",
    "If the program in an argument such as `<(envsubst < base.json)` ends within 2 s, a watched script gets its output "
    "as a file in memory instead of a pipe, so that a restart can read it again.",
    rules.becomes("descriptor *", "pipe, read", "/memfd:substitution (deleted), read and write"),
)
TORCHRUN_VARIABLES = _row(
    Form.IN_FRONT,
    "Other launchers",
    "DeepSpeed's ranks also get those of torchrun's variables that describe their place. So do Lightning's, if zrun [starts them again](frameworks.md#lightnings-own-launcher).",
    rules.added(_variables("RANK", "LOCAL_WORLD_SIZE", "GROUP_*", "ROLE_*", "TORCHELASTIC_*")),
)

# In place of torchrun

FAILURE = _row(
    Form.IN_PLACE,
    "A failed job",
    "It [exits with 100](cli.md#exit-codes), where torchrun exits with 1.",
    rules.becomes("status", 1, 100),
)
CTRL_C = _row(
    Form.IN_PLACE,
    "Ctrl-C",
    "zrun exits with 130, where torchrun exits with 1.",
    rules.becomes("status", 1, 130),
)

_OPENING = """\
# What differs behind zrun

<!-- Generated by `python -m tests.transparency.differences`. Edit the list there. -->

Until a fault, a command behaves as it does without zrun, apart from the differences on this page. zrun has two forms:

| Form | Example | Compared with |
|---|---|---|
| [In front of a command](your-command.md) | `zrun bash train.sh` | `bash train.sh` |
| [In place of torchrun](torchrun.md) | `zrun --nproc-per-node 8 train.py` | `torchrun --nproc-per-node 8 train.py` |

[A test suite](../../tests/transparency/test_table.py) runs scripts, tools and launchers both ways. It compares their status, output, environment, file descriptors, files and weights, and fails on any difference that is not listed here.
"""


def page():
    parts = [_OPENING]
    for form in Form:
        rows = "".join(f"| {row.subject} | {row.text} |\n" for row in DIFFERENCES if row.form is form)
        parts.append(f"## {form.value}\n\n| Subject | Behind zrun |\n|---|---|\n{rows}")
    return "\n".join(parts)


if __name__ == "__main__":
    print(page(), end="")
