"""Translates the options of the `deepspeed` launcher.

zrun starts the ranks itself, so `deepspeed --num_gpus 4 train.py` becomes a job with `nproc_per_node: 4`.
`translation.set(field, value, origin)` records such a field. `Wrong` reports a user's mistake, with a hint.
"""

import re
from pathlib import Path
from typing import Final

from zrun.spec.launchers.torchrun import read_integer
from zrun.spec.launchers.translation import LOCAL_RANK, OptionParser, Translation
from zrun.spec.syntax.problem import Wrong, quoted

_IGNORED: Final = {
    **dict.fromkeys(("master-addr", "master-port", "node-rank"), "zrun connects the ranks itself, on a free port"),
    **dict.fromkeys(("launcher", "no-ssh", "no-ssh-check", "force-multi"), "`zrun launch --on` selects the backend"),
    **dict.fromkeys(("enable-each-rank-log", "log-level", "quiet"), "see `zrun logs JOB`"),
    "save-pid": "use `zrun status JOB` and `zrun stop JOB`",
}
_REFUSED: Final = {
    "autotuning": "tune with deepspeed first, then run the resulting configuration",
    "venv-script": "set python to the environment's interpreter",
    **dict.fromkeys(("bind-cores-to-rank", "bind-core-list"), "use numa_binding"),
    **dict.fromkeys(("launcher-args", "ssh-port"), "set ZRUN_SSH to an ssh command with your options"),
    **dict.fromkeys(("elastic-training", "min-elastic-nodes", "max-elastic-nodes"), "use nodes: MIN:MAX"),
}
_PROGRAM: Final = ("module", "no-python", "no-local-rank")
_RESOURCES: Final = ("hostfile", "include", "exclude", "num-nodes", "num-gpus", "num-accelerators")
_DEFAULT_HOSTFILE: Final = Path("/job/hostfile")

PARSER: Final = OptionParser(
    "deepspeed",
    # All options:
    (*_RESOURCES, *_PROGRAM, *_IGNORED, *_REFUSED),
    # The options without a value:
    (*_PROGRAM, "no-ssh", "no-ssh-check", "force-multi", "quiet", "save-pid", "bind-cores-to-rank", "elastic-training"),
    short={"-H": "hostfile", "-i": "include", "-e": "exclude", "-q": "quiet"},
)

Slots = dict[str, list[int]]
"""The GPU indices of each host. An empty list stands for all of them."""


def translate(translation: Translation, words: list[str]) -> None:
    """Translate the words after `deepspeed`. Raises Wrong."""
    pairs, program = PARSER.parse(words)
    # An empty value and -1 mean that the option is unset. `--num_accelerators` is another name for `--num_gpus`.
    options = {name.replace("accelerators", "gpus"): value for name, value in pairs if value not in ("", "-1")}
    for name in options:
        option = f"--{name.replace('-', '_')}"
        if name in _REFUSED:
            raise Wrong(f"deepspeed's {option} is not supported", _REFUSED[name])
        if name in _IGNORED:
            translation.note_ignored_option(option, _IGNORED[name])

    _translate_resources(translation, options)
    # deepspeed passes this argument to the script. Each rank replaces the placeholder with its own number.
    extra = [] if "no-local-rank" in options else [f"--local_rank={LOCAL_RANK}"]
    translation.set_program(program, module="module" in options, no_python="no-python" in options, extra=extra)


def _translate_resources(translation: Translation, options: dict[str, str]) -> None:
    """Select the hosts and GPUs from the hostfile and its filters, and set the job's size from them."""
    hostfile = translation.workdir / options.get("hostfile", _DEFAULT_HOSTFILE)
    hosts = _read_hostfile(hostfile) if "hostfile" in options or hostfile.is_file() else {"localhost": []}
    if "include" in options:
        # A host that is included without a list of slots keeps all of them.
        hosts = {host: slots or hosts[host] for host, slots in _read_filter(options["include"], hosts).items()}
    for host, slots in _read_filter(options.get("exclude", ""), hosts).items():
        if slots and not hosts[host]:  # as for `--exclude localhost:1`, if the number of GPUs is unknown
            raise Wrong("deepspeed's --exclude needs a hostfile to know the other GPUs", "use --include localhost:0,1")
        # A host that is excluded without a list of slots loses all of them.
        hosts[host] = [slot for slot in hosts[host] if slots and slot not in slots]
        if not hosts[host]:
            del hosts[host]
    if "num-nodes" in options:
        hosts = dict(list(hosts.items())[: read_integer("--num_nodes", options["num-nodes"])])
    if not hosts:
        raise Wrong("deepspeed's options select no host")

    # A job has one choice of GPUs for all nodes, so the first host stands for all.
    slots = next(iter(hosts.values()))
    if "num-gpus" in options:
        translation.set("nproc_per_node", options["num-gpus"], "--num_gpus")
    elif any(other != slots for other in hosts.values()):
        raise Wrong("deepspeed's options select different GPUs on different hosts", "use the same slots on all hosts")
    elif slots:
        translation.set("nproc_per_node", str(len(slots)), "deepspeed's choice of slots")
        translation.set("env.CUDA_VISIBLE_DEVICES", ",".join(map(str, slots)), "deepspeed's choice of slots")

    if len(hosts) > 1:
        translation.set("nodes", str(len(hosts)), "the hostfile")
        translation.set("placement.hosts", list(hosts), "the hostfile")
        translation.notices.append("the hostfile became placement.hosts; `zrun launch --on ssh` starts the job on them")
        _export_variables(translation)
    if "num-nodes" in options:
        translation.set("nodes", options["num-nodes"], "--num_nodes")


def _export_variables(translation: Translation) -> None:
    """On several hosts, deepspeed exports the variables in .deepspeed_env; the working directory's file wins."""
    for folder in (translation.workdir, Path(translation.environment.get("HOME", "/"))):
        file = folder / translation.environment.get("DS_ENV_FILE", ".deepspeed_env")
        # Without an origin, `set` keeps the first value that it gets. So reading backwards lets the last line win.
        for line in reversed(_read_lines(file) if file.is_file() else []):
            name, _, value = line.partition("=")
            translation.set(f"env.{name.strip()}", value.strip())


def _read_hostfile(file: Path) -> Slots:
    hosts = {}
    for line in _read_lines(file):
        if not (match := re.match(r"(\S+)\s+slots=([1-9]\d{0,3})\b", line)):
            raise Wrong(f"{file}: {quoted(line)} is not a hostfile entry", "HOST slots=N")
        hosts[match[1]] = list(range(int(match[2])))
    return hosts


def _read_filter(text: str, hosts: Slots) -> Slots:
    """Parse `HOST[:SLOT,...][@HOST...]`."""
    selected = {}
    for part in filter(None, text.split("@")):
        host, _, slots = part.partition(":")
        if host not in hosts:
            raise Wrong(f"deepspeed's host {quoted(host)} is not in the hostfile", f"one of {', '.join(hosts)}")
        selected[host] = sorted({read_integer(f"slots of {host}", slot) for slot in slots.split(",") if slot})
    return selected


def _read_lines(file: Path) -> list[str]:
    if not file.is_file():
        raise Wrong(f"no file {file}")
    lines = (line.strip() for line in file.read_text("utf-8-sig", "replace").splitlines())
    return [line for line in lines if line and not line.startswith("#")]
