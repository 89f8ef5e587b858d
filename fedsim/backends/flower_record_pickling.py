"""Faster pickling of Flower's records: only their contents are pickled.

Ray pickles the arguments and results of every call. A Flower record holds two functions that validate its keys and
values, and cloudpickle's look-up of these takes half the time of a small message. The contents were validated when the
record was built, so unpickling does not validate them again.
"""

from __future__ import annotations

import copyreg
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, MetricRecord, RecordDict

_RECORD_TYPES: tuple[type[Any], ...] = (ArrayRecord, ConfigRecord, MetricRecord, RecordDict)


def _rebuild_record(kind: int, content: dict[str, Any]) -> Any:
    record = _RECORD_TYPES[kind]()
    record.__dict__["_data"].update(content)
    return record


def _pickle_flower_record(record: Any) -> tuple[Any, ...]:
    return _rebuild_record, (_RECORD_TYPES.index(type(record)), dict(record.__dict__["_data"]))


def register_record_picklers() -> None:
    """Make this process pickle Flower's records by their contents only, which is faster. Any process can unpickle them.

    >>> import pickle
    >>> register_record_picklers()
    >>> pickle.loads(pickle.dumps(RecordDict({"config": ConfigRecord({"round": 3})})))["config"]["round"]
    3
    """
    for kind in _RECORD_TYPES:
        copyreg.pickle(kind, _pickle_flower_record)
