"""The first code that runs in a spawned worker. starts.py has it run by its path, with the global `ARGUMENTS`.

The worker's own sys.path may lack zrun, and may begin with a folder whose files are named like standard modules.
"""

import sys


def _enter(path: list[str], shadowing_dirs: list[str], start: bytes | None, may_save: bool) -> None:
    """Set the worker up with zrun's own search `path`, and then give it back its own. `start` is a WorkerStart."""
    workers_path = sys.path[:]
    sys.path[:] = path
    try:
        import pickle

        from zrun.core import env
        from zrun.watch.process import own_modules
        from zrun.worker.spawned import joining

        if start is not None:
            from zrun.worker.spawned.child import set_up

            set_up(pickle.loads(start))  # noqa: S301 - from the parent, like all of the worker's arguments
        if env.get(env.INVITATION):
            joining.watch()

        if may_save:
            from zrun.restart.child_saves.hooks import install_in_spawned_child

            install_in_spawned_child()
        for folder in shadowing_dirs:
            sys.path.insert(0, folder)
            own_modules.prefer_users_modules()
    except Exception as error:  # the worker must run in any case
        print(
            f"zrun: warning: this worker is not watched, and its saves are not protected ({error!r})", file=sys.stderr
        )
    finally:
        sys.path[:] = workers_path


if __name__ == "__zrun_worker__":
    _enter(*globals()["ARGUMENTS"])
