"""Long updates that change hands without a copy.

A kernel usually overwrites its updates when the next clients train. A *lasting* row is not reused while anything
refers to it, so a sum can read it later, and the clients' store can keep it.
"""

from __future__ import annotations

from weakref import WeakValueDictionary

from fedsim.core.client_hooks import Rows

LONG_ROW = 1 << 21
"""Up to so many entries, a reused row is faster, because it may still be in the cache."""
_lasting: WeakValueDictionary[int, Rows] = WeakValueDictionary()


def is_long(size: int) -> bool:
    """Return whether updates of this size should be lasting."""
    return size > LONG_ROW


def mark_lasting(vector: Rows) -> Rows:
    """Return a new vector as a lasting row (1, d). Views of that row are not lasting."""
    row = vector.reshape(1, -1)
    _lasting[id(row)] = row
    return row


def try_to_keep(rows: Rows) -> bool:
    """Return whether the caller may keep this array instead of a copy. If so, it becomes read-only."""
    if _lasting.get(id(rows)) is not rows:
        return False
    rows.setflags(write=False)
    return True
