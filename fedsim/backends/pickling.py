"""Faster pickling of Flower's records: only their contents are pickled.

Ray pickles the arguments and results of every call. A Flower record holds two functions that validate its keys and
values, and cloudpickle's look-up of these takes half the time of a small message. The contents were validated when the
record was built, so unpickling does not validate them again.
"""

from __future__ import annotations

import copyreg
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, MetricRecord, RecordDict

_KINDS: tuple[type[Any], ...] = (ArrayRecord, ConfigRecord, MetricRecord, RecordDict)


def _rebuild_object(kind: int, content: dict[str, Any]) -> Any:
    record = _KINDS[kind]()
    record.__dict__["_data"].update(content)
    return record


def _reduce_record(record: Any) -> tuple[Any, ...]:
    return _rebuild_object, (_KINDS.index(type(record)), dict(record.__dict__["_data"]))


def register() -> None:
    """Use the fast pickling in this process. Other processes can unpickle the records without calling this.

    >>> import pickle
    >>> register()
    >>> pickle.loads(pickle.dumps(RecordDict({"told": ConfigRecord({"round": 3})})))["told"]["round"]
    3
    """
    for kind in _KINDS:
        copyreg.pickle(kind, _reduce_record)
