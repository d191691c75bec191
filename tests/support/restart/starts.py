"""A rank's settings for each kind of start, with the fatal risks that the coordinator would send."""

from zrun.core.ipc.settings import RankSettings
from zrun.decisions.job.recovery.fatal_risks import classify_start, list_fatal_risks


def settings_of(attempt, *, requested_attempt=0, restarts_requested=False, is_launch_unasked=False, **settings):
    start = classify_start(
        is_automatic=0 < requested_attempt < attempt,
        asks_for_restarts=restarts_requested,
        is_launch_unasked=is_launch_unasked,
    )
    restart = classify_start(is_automatic=True, asks_for_restarts=restarts_requested)
    return RankSettings(
        requested_attempt=requested_attempt,
        fatal_risks=list_fatal_risks(start),
        fatal_at_restart=list_fatal_risks(restart),
        **settings,
    )
