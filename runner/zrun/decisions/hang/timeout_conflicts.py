"""Warns about timeouts that conflict with each other.

zrun can diagnose a hang only if nothing else ends the job first. The usual conflict is with the script's own collective
timeout, whose error does not identify the hung rank.
"""

from collections.abc import Sequence

from zrun.decisions.hang.timeouts import Limit, format_seconds
from zrun.spec.job import JobSpec, Watchdog


def check_collective_timeout(watchdog: Watchdog, limits: Sequence[Limit], patience_s: float, timeout_s: float) -> str:
    """Return a warning if the script's collective timeout, `timeout_s`, fires before zrun acts; otherwise ""."""
    if not timeout_s or not watchdog.enabled:
        return ""
    if watchdog.collective_s is not None and watchdog.collective_s > timeout_s:
        return (
            f"watchdog.collective is {format_seconds(watchdog.collective_s)}, but the script gave a "
            f"process group a timeout "
            f"of {format_seconds(timeout_s)}, which fires first. Remove or raise the script's timeout"
        )

    # zrun ends a hang once a phase's limit and then the patience have run out.
    late_limits = [
        limit for limit in limits if _should_warn(watchdog, limit) and limit.seconds + patience_s >= timeout_s
    ]
    if not late_limits:
        return ""

    longest = max(late_limits, key=lambda limit: limit.seconds)
    listed = "; ".join(f"{limit.name} {format_seconds(limit.seconds)} ({limit.source})" for limit in late_limits)
    patience_setting = "watchdog.patience" if watchdog.patience_s is not None else "watchdog.patience: auto"
    suggested_timeout = format_seconds(round(longest.seconds + patience_s + 30.0))
    return (
        f"the script's collective timeout of {format_seconds(timeout_s)} fires before zrun would "
        f"end a hang: {listed}, plus "
        f"{format_seconds(patience_s)} of patience ({patience_setting}). A hang would look like a crash of "
        f"the waiting ranks. Keep "
        f"limit + patience < collective timeout: lower watchdog.{longest.name} or watchdog.patience, or use "
        f"init_process_group(timeout=timedelta(seconds={suggested_timeout.removesuffix(' s')}))"
    )


def check_job_timeouts(spec: JobSpec) -> list[str]:
    """Return warnings for the conflicts that are visible in the job file alone."""
    watchdog = spec.watchdog
    warnings = []

    step_s = watchdog.step_s
    first_step_s = watchdog.first_step_s
    if step_s is not None and first_step_s is not None and step_s > first_step_s:
        warnings.append(
            f"watchdog.step ({format_seconds(step_s)}) is longer than watchdog.first_step "
            f"({format_seconds(first_step_s)}), which also "
            "includes compilation and allocation; set step <= first_step"
        )

    # Here and below, a setting that the job leaves out gets no warning.
    if step_s is not None and watchdog.min_step_s > step_s and watchdog.is_set("min_step"):
        warnings.append(
            f"watchdog.min_step ({format_seconds(watchdog.min_step_s)}) has no effect when "
            f"watchdog.step ({format_seconds(step_s)}) "
            "is set; remove one of them"
        )

    total_s = spec.max_duration_s
    if total_s is not None:
        for name, seconds in _explicit_timeouts(watchdog):
            if seconds >= total_s:
                warnings.append(
                    f"watchdog.{name} ({format_seconds(seconds)}) is never reached: "
                    f"max_duration ({format_seconds(total_s)}) ends the job first"
                )

    if spec.stop_grace_s > spec.preempt.grace_s and spec.stop_grace_s != JobSpec("", []).stop_grace_s:
        warnings.append(
            f"stop_grace ({format_seconds(spec.stop_grace_s)}) is longer than preempt.grace "
            f"({format_seconds(spec.preempt.grace_s)}): a save that needs more than preempt.grace is "
            f"lost at a preemption; "
            "set stop_grace <= preempt.grace"
        )
    return warnings


def _explicit_timeouts(watchdog: Watchdog) -> list[tuple[str, float]]:
    """Return the timeouts that the job file sets."""
    names = ("setup", "first_step", "step", "eval", "save", "patience")
    timeouts = [(name, getattr(watchdog, f"{name}_s")) for name in names if watchdog.is_set(name)]
    return timeouts + [(f"phases.{name}", seconds) for name, seconds in watchdog.phases_s.items()]


def _should_warn(watchdog: Watchdog, limit: Limit) -> bool:
    """Return whether to warn about a limit: one that the user has set, except the set-up's, or a known step limit."""
    explicit_names = {name.removeprefix("phases.") for name, _ in _explicit_timeouts(watchdog)} - {"setup", "patience"}
    # The step limit is known once it is learned or set in the job file. Until then, it is only a provisional value.
    is_known_step_limit = limit.name == "step" and limit.source.startswith(("learned:", "watchdog."))
    return limit.name in explicit_names or is_known_step_limit
