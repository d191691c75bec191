"""What each option of torchrun means to zrun, on the command line and in `run`. Does not import torch.

zrun starts the ranks itself, so most options become a field of the job (_FIELDS) or a notice (_IGNORED).
`translation.set(field, value, origin)` records a field; without an origin, the value is only a default. `Wrong` reports
a user's mistake, with a hint.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Final

from zrun.spec.field_types import units
from zrun.spec.job import Budgets
from zrun.spec.launchers import installed_torchrun
from zrun.spec.launchers.translation import LOCAL_RANK, OptionParser, Translation
from zrun.spec.syntax.problem import Wrong, quoted

_FIELDS: Final = {
    "nnodes": "nodes",
    "nproc-per-node": "nproc_per_node",
    "max-restarts": "restart.max_restarts",
    "numa-binding": "numa_binding",
}
RENDEZVOUS: Final = (
    "rdzv-backend",
    "rdzv-endpoint",
    "rdzv-id",
    "rdzv-conf",
    "node-rank",
    "master-addr",
    "master-port",
    "local-addr",
)
"""These apply when the same command runs on every node."""
_LOGS: Final = "every rank's output is stored in the run directory; see `zrun logs JOB`"
_IGNORED: Final = {
    **dict.fromkeys(RENDEZVOUS, "zrun connects the ranks itself, on a free port"),
    **dict.fromkeys(
        ("log-dir", "redirects", "tee", "logs-specs", "local-ranks-filter", "log-line-prefix-template"), _LOGS
    ),
    **dict.fromkeys(("duplicate-stdout-filters", "duplicate-stderr-filters"), "use `zrun logs JOB --grep`"),
    "monitor-interval": "zrun notices a rank's exit immediately",
    "exit-barrier-timeout": "zrun waits for the ranks of all nodes; see watchdog.exit",
    "start-method": "every rank is a new process",
    "run-path": "the script runs as __main__ in any case",
    "event-log-handler": "see `zrun events JOB`",
    "role": "all ranks have the role `default`",
    "signals-to-handle": "INT stops the job, and the signals in preempt.signals preempt it",
}
_FLAGS: Final = ("standalone", "module", "no-python", "run-path", "virtual-local-rank")
"""The options that take no value."""
_WITHOUT_VARIABLE: Final = ("logs-specs", "numa-binding")
"""The options that torchrun does not read from a `PET_*` variable."""

PARSER: Final = OptionParser(
    "torchrun",
    tuple(dict.fromkeys((*_FIELDS, *_IGNORED, *_FLAGS, "shutdown-timeout"))),
    _FLAGS,
    {"-m": "module", "-r": "redirects", "-t": "tee"},
    refused={"print-completion": "it starts no job: give it to torchrun itself, or see `zrun completion`"},
)
VARIABLES: Final = {
    f"PET_{name.upper().replace('-', '_')}": name for name in PARSER.names if name not in _WITHOUT_VARIABLE
}
"""The variables from which torchrun also reads its options, such as PET_NNODES for `--nnodes`."""


def options_from_environment(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the options that `PET_*` variables set. Raises Wrong."""
    options = {}
    for variable, name in VARIABLES.items():
        value = environment.get(variable, "")
        if not value:
            continue
        if name in _FLAGS and not value.isdecimal():
            raise Wrong(f"{variable} is {quoted(value)}", "set it to 0 or 1")
        is_disabled_flag = name in _FLAGS and int(value) == 0
        if not is_disabled_flag:
            options[name] = value
    return options


def parse_with_installed(
    parser: OptionParser, words: list[str], notify: Callable[[str], None]
) -> tuple[list[tuple[str, str]], list[str]]:
    """Like `parser.parse`, but leave out, with a warning, the options that only the installed torchrun knows."""
    with suppress(Wrong):
        return parser.parse(words)

    installed = installed_torchrun.read_options()  # maps each name to whether it is a flag
    # The options in `refused` are not new: zrun knows them, and rejects them with a hint.
    newer = [name for name in installed if name not in parser.names and name not in PARSER.refused]
    flags = [name for name in newer if installed[name]]
    pairs, program = replace(parser, names=(*parser.names, *newer), flags=(*parser.flags, *flags)).parse(words)

    for name in dict(pairs):
        if name in newer:
            notify(f"warning: ignoring --{name}: this option of torchrun is newer than zrun")
    return [(name, value) for name, value in pairs if name not in newer], program


def translate(translation: Translation, words: list[str], *, legacy: bool = False) -> None:
    """Translate the words after `torchrun`, or with `legacy` after `torch.distributed.launch`."""
    parser = replace(PARSER, names=(*PARSER.names, "use-env"), flags=(*_FLAGS, "use-env")) if legacy else PARSER
    pairs, program = parse_with_installed(parser, words, translation.notices.append)
    options = dict(pairs)
    # The old launcher passes the local rank as an argument. Each rank replaces the placeholder with its own number.
    extra = [f"--local-rank={LOCAL_RANK}"] if legacy and "use-env" not in options else []
    apply_options(translation, options, program, extra)


def apply_options(translation: Translation, options: Mapping[str, str], program: list[str], extra: list[str]) -> None:
    """Record the meaning of parsed options. Raises Wrong for one that can be neither honoured nor ignored."""
    if "virtual-local-rank" in options:
        hint = "remove it, and select the device with LOCAL_RANK in the script"
        raise Wrong("--virtual-local-rank is not supported, and without it all ranks could use the same GPU", hint)

    translation.set("nproc_per_node", "1")  # torchrun's default, which differs from zrun's
    for name, value in options.items():
        if name in _FIELDS:
            translation.set(_FIELDS[name], value, f"--{name}")
        elif name in _IGNORED:
            translation.note_ignored_option(f"--{name}", _IGNORED[name])

    if "shutdown-timeout" in options:
        translation.set("stop_grace", f"{options['shutdown-timeout']}s", "--shutdown-timeout")
    if "max-restarts" in options:
        restarts = read_integer("--max-restarts", options["max-restarts"])
        # torchrun has one limit for all faults, so these budgets must not run out before it.
        for fault in ("crash", "hang"):
            if restarts > getattr(Budgets(), fault):
                translation.set(f"restart.budgets.{fault}", str(restarts))

    if python := translation.environment.get("PYTHON_EXEC"):
        translation.set("python", python)
    # --run-path overrides --module and --no-python.
    program_options = () if "run-path" in options else options
    translation.set_program(
        program, module="module" in program_options, no_python="no-python" in program_options, extra=extra
    )


def read_integer(option: str, text: str, at_most: int = units.LARGEST) -> int:
    """Parse an option's value. Raises Wrong with the option's name."""
    try:
        return units.parse_integer(text, at_most=at_most)
    except Wrong as wrong:
        raise Wrong(f"{option}: {wrong.message}", wrong.suggestion) from None
