"""What a rank knows about the user's command that it runs, which may turn out to train or to call a launcher."""

import json
from typing import NamedTuple

from zrun.core import env
from zrun.watch.process.script_children import has_group_or_session
from zrun.watch.rank.context import RankContext


class CommandDescription(NamedTuple):
    """The agent's description of the command."""

    context: str
    """The settings that the command's launches inherit: a CommandContext, as JSON."""
    is_typed: bool
    """The user has typed the command after `zrun`, rather than written it in a job file."""
    user_variables: dict[str, str] | None
    """The values that RANK and the launcher's other variables had in the user's own environment.

    None unless the command runs once per node, as in `zrun python sweep.py`.
    """
    is_program: bool
    """Any Python process below the command may call a launcher, and so must load zrun's hooks.

    That holds for a command that runs once per node, and for a job file's `run` that is no Python script or module.
    """
    seed_variables: list[str]
    """The names of the variables that zrun has set to seed the command."""

    @property
    def runs_once_per_node(self) -> bool:
        return self.user_variables is not None


def read_description() -> CommandDescription | None:
    """Return the description, or None if this is an ordinary rank, whose launches zrun does not take over."""
    fields = json.loads(env.get(env.COMMAND) or "{}")
    if not fields:
        return None
    return CommandDescription(
        context=fields["context"],
        is_typed=fields.get("is_typed", False),
        user_variables=fields.get("variables"),
        is_program=fields["is_program"],
        seed_variables=fields.get("seeding", []),
    )


def trains_itself(rank: RankContext) -> bool:
    """Whether this process does the training: it has a torch process group, a Session or a completed step.

    A fork of the rank, such as a loader's worker, has no heartbeat, and counts as a part of the training.
    """
    return has_group_or_session(rank) or rank.heartbeat is None or rank.heartbeat.completed_step() > 0
