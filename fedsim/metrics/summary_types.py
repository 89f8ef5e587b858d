"""The keys of a run's summary.json. The reference of the run folder says what they mean.

Any key may be absent: a run may be unfinished, or from an earlier release. In a file, a number that is not finite is
text. A summary that was sent to a service can have any form, so its readers check what they use.

Public classes and functions declare a summary as a plain mapping. `tests/mypy_plugin.py` lets mypy check fedsim's own
uses of them as `Summary`. Test for a key with `get`, because mypy accepts any key before `in`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, TypedDict, cast


class Summary(TypedDict, total=False):
    """The result of a run."""

    # The run
    run: str
    name: str
    strategy: str
    method: Mapping[str, Any]
    heuristics: list[str]
    seed: int
    clients: int
    client_sizes: Mapping[str, int]
    personal_tensors: list[str]
    parent: Mapping[str, Any]
    warm_start: Mapping[str, str]
    trained_by: list[dict[str, Any]]

    # How it ended
    status: str
    reason: str | None
    rounds: int
    gave_up: bool
    empty: str
    unchanged: str
    attendance: Mapping[str, int]
    limits: Mapping[str, str]
    data_warnings: list[str]

    # What it measured
    final: Mapping[str, float]
    score: str
    classes: Mapping[str, Any]
    definitions: Mapping[str, str]
    better: Mapping[str, str]
    declared_metrics: Mapping[str, Mapping[str, Any]]
    global_model: Literal["incomplete"]
    judged: Mapping[str, Any]
    forecast: Mapping[str, Any]
    groups: Mapping[str, Mapping[str, float]]
    label_shift: Mapping[str, float]
    objective_tv: Mapping[str, str]
    sampling_variance: Mapping[str, Any]
    probe: Mapping[str, Any]
    probe_marks: Mapping[str, Mapping[str, str]]
    privacy: Mapping[str, Any]
    staleness: Mapping[str, Any]
    trace: Mapping[str, bool]
    virtual_s: Mapping[str, str]

    # Hashes
    scenario_hash: str
    schedule_hash: str | None
    params_sha256: str | None
    frozen_sha256: str
    data_sha256: str | None
    inputs: list[dict[str, str]]
    unhashed: list[str]
    files: dict[str, str]
    sealed: str

    # Where it ran, and where it is stored
    timing: Mapping[str, float]
    peak_rss_bytes: int
    engine: Mapping[str, Any]
    machine: Mapping[str, Any]
    versions: dict[str, str]
    store: str
    folder: str
    copied_from: str
    told_again: int
    edition: str
    search: str


def as_summary(content: Mapping[str, Any]) -> Summary:
    """Give a type to a summary that was read from JSON. Nothing is checked."""
    return cast(Summary, content)
