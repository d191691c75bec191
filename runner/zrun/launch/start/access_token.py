"""Gives a run that is about to start a token that no other user has been able to read."""

from zrun.client.lookup import read_token, token_from_env
from zrun.core import env
from zrun.core.auth.exposed_token import replace_token, was_exposed
from zrun.core.run_dir import RunFolder
from zrun.core.stdio import say
from zrun.launch.supervisor import backend
from zrun.launch.supervisor.files import living_children


def secure_token(folder: RunFolder, given_token: str = "") -> None:
    """Replace an exposed token. Raises UsageError if the file system has no private files.

    `given_token` is one that other nodes already have. It takes the place of the run's own in any case.
    """
    if not was_exposed(folder):
        if given_token:
            replace_token(folder, given_token)
        return
    if not given_token and backend.read(folder).port:
        given_token = token_from_env()  # after `zrun resume`, the other nodes still join with this one
    if not given_token and "agent" in living_children(folder):
        return  # its ranks may have outlived the previous launch, and the coordinator closes the file again

    exposed_token = read_token(folder)
    replace_token(folder, given_token)
    exposure = f"other users could read the token of {folder.job}"
    if given_token and given_token == exposed_token:
        say(f"zrun: warning: {exposure}, which is that of {env.TOKEN}; give all nodes a new one")
    else:
        say(f"zrun: {exposure}, so it has a new one; dashboard logins and derived tokens no longer work")
