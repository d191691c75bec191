"""The first code that runs in a *worker*, a process that the script starts with multiprocessing's spawn or forkserver.

The worker may be unable to import zrun: its sys.path may lack zrun, or begin with a folder in which a file such as
`random.py` shadows a standard module. So starts.py has it run this file by its path, under the name `__zrun_worker__`,
and with the arguments of `_enter` in the global variable `ARGUMENTS`.
"""

import sys


def _enter(
    path: list[str],
    shadowing_dirs: list[str],
    start: bytes | None,
    may_save: bool,
    may_join: bool,
    inheritance: bytes | None,
) -> None:
    """Install zrun's hooks in the worker, and leave its sys.path as it was.

    Args:
        path: The sys.path with which zrun can be imported.
        shadowing_dirs: The user's folders that have files named like standard modules.
        start: A pickled WorkerStart, if zrun is to watch this worker from its start.
        may_save: Whether the worker may write checkpoints, which zrun must then follow.
        may_join: Whether it may join a process group. A loader's worker does not.
        inheritance: A pickled Inheritance, if the worker is to record the modules and settings that it uses.

    """
    original_path = sys.path[:]
    sys.path[:] = path
    try:
        import pickle

        from zrun.core import env
        from zrun.watch.process import own_modules

        if start is not None:
            from zrun.worker.spawned.child import set_up

            set_up(pickle.loads(start))  # noqa: S301 - from the parent, like all of the worker's arguments

        # This variable allows the worker to become a rank of the job, if it later joins a process group.
        if may_join and env.get(env.INVITATION):
            from zrun.worker.spawned import joining

            joining.watch()

        if may_join:  # a loader's worker uploads nothing
            from zrun.watch import hub_uploads

            hub_uploads.watch()

        if may_save:
            from zrun.restart.child_saves.hooks import install_in_spawned_child

            install_in_spawned_child()

        if inheritance is not None:
            from zrun.restart.inputs import hooks

            hooks.install_in_spawned_child(pickle.loads(inheritance))  # noqa: S301

        # zrun has imported the standard modules, but the script's `import random` must still find the user's file.
        # `prefer_users_modules` arranges that for the first folder on the path.
        for folder in shadowing_dirs:
            sys.path.insert(0, folder)
            own_modules.prefer_users_modules()
    except Exception as error:  # the worker must run in any case
        print(
            f"zrun: warning: this worker is not watched, and its saves are not protected ({error!r})", file=sys.stderr
        )
    finally:
        sys.path[:] = original_path


if __name__ == "__zrun_worker__":
    _enter(*globals()["ARGUMENTS"])
