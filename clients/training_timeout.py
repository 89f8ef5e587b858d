"""Interrupt local training that takes longer than `client.timeout_s`, by means of a timer signal.

The timer works only in the main thread, which is where worker processes train. It cannot interrupt native code that
never returns to Python. On Ray, the main process then kills the whole worker.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic
from types import FrameType

from fedsim.models.modules import torch_private
from fedsim.system.signals import count_running_imports

MAX_IMPORT_S = 5.0
"""How long a timeout waits for an import to end."""


class ClientTimeoutError(Exception):
    """Training took longer than `client.timeout_s` allows."""


@contextmanager
def enforce_deadline(seconds: float | None) -> Iterator[None]:
    """Raise ClientTimeoutError inside this block when it takes longer than `seconds`; None sets no limit."""
    if seconds is None:
        yield
        return
    assert threading.current_thread() is threading.main_thread(), "only the main thread can be interrupted"

    # PyTorch imports this for its first optimizer, and the seconds that it takes must not count against a client.
    torch_private.import_compiler()
    began = monotonic()

    def on_alarm(signum: int, frame: FrameType | None) -> None:
        # An interrupted import leaves a broken module, on which all later clients of this process would fail.
        if count_running_imports(frame) and monotonic() < began + seconds + MAX_IMPORT_S:
            return
        raise ClientTimeoutError(f"local training took longer than {seconds:g} s (client.timeout_s)")

    previous_handler = signal.signal(signal.SIGALRM, on_alarm)
    # The timer repeats, because Python ignores exceptions raised in a destructor or a weak reference callback.
    signal.setitimer(signal.ITIMER_REAL, seconds, max(seconds, 0.1))
    try:
        yield
    finally:
        # Stop the timer first: a late alarm could kill the process once the old handler is back.
        signal.setitimer(signal.ITIMER_REAL, 0.0)
        signal.signal(signal.SIGALRM, previous_handler)
