"""How a plugin's own processes start, such as the workers of a DataLoader. fedsim's processes do not depend on it."""

from __future__ import annotations

import sys


def keep_fork_as_default() -> None:
    """Keep Linux's default of Python 3.13, unless the program has chosen a start method.

    The children of 3.14's fork server import their code by name, and so cannot find a plugin's file.
    """
    if sys.platform == "linux" and sys.version_info >= (3, 14):
        import multiprocessing

        if multiprocessing.get_start_method(allow_none=True) is None:
            multiprocessing.set_start_method("fork")
