"""Makes child processes import the same code as their parent."""

import contextlib
import os
import sys
from importlib.machinery import PathFinder


def prevent_shadowing_in_children(*packages: str) -> None:
    """Keep the working directory off the path of `python -m` children if it would shadow one of these packages.

    It may hold a user's `watchdog.py`, or a checkout of another version. Otherwise it stays on the path, for plugins.
    """
    with contextlib.suppress(OSError):  # the working directory was deleted
        for package in packages:
            spec, own = PathFinder.find_spec(package, [os.getcwd()]), sys.modules[package].__file__
            if spec is not None and spec.origin and own and not os.path.samefile(spec.origin, own):
                os.environ["PYTHONSAFEPATH"] = "1"
