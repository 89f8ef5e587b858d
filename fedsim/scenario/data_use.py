"""Tell the readers of data what a scenario's other sections mean for them."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import AbstractContextManager, suppress
from typing import TYPE_CHECKING, Protocol

from fedsim.core import ScenarioError
from fedsim.core.rng import Mask
from fedsim.core.run_files import PREPROCESSING_FILE
from fedsim.data.intended_use import IntendedUse, reading_for
from fedsim.data.plugin import get_builtin_data_option
from fedsim.participation.held_out_clients import draw_held_out_clients

if TYPE_CHECKING:
    from fedsim.scenario.section_types import DataSection, ModelSection
    from fedsim.scenario.sections import EvaluationConfig
    from fedsim.task import LearningTask


class DataSections(Protocol):
    """What decides how a scenario's data are read and split."""

    @property
    def data(self) -> DataSection: ...
    @property
    def model(self) -> ModelSection: ...
    @property
    def task(self) -> LearningTask | None: ...
    @property
    def evaluate(self) -> EvaluationConfig: ...
    @property
    def validation(self) -> float | None: ...
    @property
    def folder(self) -> str: ...
    @property
    def effective_data_seed(self) -> int: ...
    @property
    def loss_target_kind(self) -> str | None: ...


def reading_data_for(
    task: LearningTask | None,
    held_out: float | None = None,
    seed: int = 0,
    earlier_ids: Mapping[str, tuple[str, ...]] | None = None,
) -> AbstractContextManager[None]:
    """Read data for a task, and for a run that holds out this fraction of its clients."""

    def mark_held_out(num_clients: int) -> Mask:
        # The run refuses a fraction that does not fit its clients, which a custom dataset may still regroup.
        with suppress(ScenarioError):
            return draw_held_out_clients(held_out, num_clients, seed)
        return draw_held_out_clients(None, num_clients, seed)

    ignores_targets = task is not None and task.ignore_index is not None
    positive = None if task is None else task.positive
    return reading_for(
        IntendedUse(ignores_targets, None if held_out is None else mark_held_out, positive, earlier_ids or {})
    )


def read_earlier_ids(scenario: DataSections) -> dict[str, tuple[str, ...]]:
    """Return the IDs that the run in `model.init` has numbered, by column. Raise ScenarioError if they are lost."""
    weights = scenario.model.initial_weights_source
    if weights is None or not get_builtin_data_option(scenario.data, "ids"):
        return {}
    file = weights.inputs(scenario.folder)["file"][""].resolve()
    records = (folder / PREPROCESSING_FILE for folder in file.parents[:2])
    record = next((path for path in records if path.is_file()), None)
    # A safetensors file outside a run is the user's own, and is in fedsim's order if it is in any.
    if record is None and file.suffix != ".npz":
        return {}
    try:
        features = json.loads((record or file.with_name(PREPROCESSING_FILE)).read_bytes())["features"] or ()
        return {one["column"]: tuple(one["categories"]) for one in features if one.get("is_id")}
    except (OSError, ValueError, LookupError, TypeError) as error:
        problem = f"the embeddings in {weights.file} fit only the numbers that their run gave to `data.ids`"
        raise ScenarioError(f"model.init: {problem}; put its {PREPROCESSING_FILE} beside the weights") from error
