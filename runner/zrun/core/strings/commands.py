"""Words the commands that a message suggests. Without an id, a command applies to the user's newest job."""


def quote_command(subcommand: str, job: str) -> str:
    """Return `zrun SUBCOMMAND JOB` in backticks, without an id if `job` is ""."""
    return f"`zrun {subcommand} {job}`" if job else f"`zrun {subcommand}`"
