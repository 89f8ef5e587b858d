"""Find the columns that a user's model looks up in an embedding, and check that they hold IDs which fit it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress

import numpy as np
import torch
from torch import Tensor, nn

from fedsim.core import ClientData
from fedsim.core.data import get_input_dtype
from fedsim.data.reading.table_encoding import EncodedTable
from fedsim.data.traits import read_data_traits
from fedsim.engine.experiment.task_choice import TaskChoice
from fedsim.models.config import CustomModel
from fedsim.models.modules.trial_run import trial_run
from fedsim.scenario import Scenario

Embedding = nn.Embedding | nn.EmbeddingBag
_VALUES = (0.0, 1.0, 2.0, 3.0, 4.0)
"""A column is read as IDs if each of these selects the next row of an embedding. Buckets of a number do not."""
_COLUMNS_AT_ONCE = 64
_SAMPLED_CLIENTS = 64
_SAMPLED_ROWS = 8


def find_unfit_embeddings(scenario: Scenario, data: ClientData) -> Iterator[tuple[str, str]]:
    """Yield (key, message) if a scaled column reaches an embedding, or if a column has more IDs than its embedding."""
    model = scenario.model
    if not isinstance(model, CustomModel) or get_input_dtype(data) != np.float32:
        return
    traits = read_data_traits(scenario.data)
    ids = dict(model.numbered_inputs)
    is_scaled = traits.normalise is not None or traits.divide_by is not None
    has_columns = isinstance(data, EncodedTable) or len(data.input_shape) == 1
    if not (has_columns and (ids or is_scaled)):
        return
    choice = TaskChoice(scenario, data)
    module = choice.build_module(choice.loss).eval()
    if not any(isinstance(part, Embedding) for part in module.modules()):
        return
    names = data.name_inputs() if isinstance(data, EncodedTable) else range(data.input_shape[-1])
    columns = [*ids, *(_list_fractional_columns(data) if is_scaled else ())]
    for column, rows in _find_embedded_columns(module, data.input_shape, columns):
        if column not in ids:
            key = "normalise" if traits.normalise is not None else "divide_by"
            problem = f"scales the column {names[column]!r}, but the model embeds it, so IDs would be merged"
            advice = "list it in a table's `data.ids`, which keeps it unscaled, or remove this key"
            yield f"data.{key}", f"{problem}; {advice}"
        elif rows < ids[column]:
            problem = f"embeds {rows:,} values of {names[column]!r}, but it has {ids[column]:,} with 0 for unseen ones"
            yield "model", f"{problem}; give it a parameter `id_columns`, and take the size from that"


def _list_fractional_columns(data: ClientData) -> list[int]:
    """Return the columns that cannot be indices. Given statistics may leave a column unchanged."""
    clients = np.flatnonzero(data.num_examples)
    clients = clients[:: -(-len(clients) // _SAMPLED_CLIENTS)]
    positions = np.linspace(0, data.num_examples[clients] - 1, _SAMPLED_ROWS, dtype=np.int64, axis=1)
    x = data.rows(clients, positions).x.reshape(-1, data.input_shape[-1])
    return [int(column) for column in np.flatnonzero((x != np.abs(np.floor(x))).any(axis=0))]


def _find_embedded_columns(
    module: nn.Module, shape: tuple[int, ...], columns: Sequence[int]
) -> Iterator[tuple[int, int]]:
    """Yield each column that is read as IDs, and how many rows its embedding has from the one for 0 on."""
    values = torch.tensor(_VALUES)
    for first in range(0, len(columns), _COLUMNS_AT_ONCE):
        tried = columns[first : first + _COLUMNS_AT_ONCE]
        x = torch.zeros(len(tried), len(values), *shape)
        for examples, column in zip(x, tried, strict=True):
            examples.transpose(0, -1)[column] = values
        for table, indices in _record_lookups(module, x.flatten(0, 1)):
            rows = indices.reshape(len(tried), len(values), -1)
            for position, slot in (rows.diff(dim=1) == 1).all(dim=1).nonzero().tolist():
                yield tried[position], table.num_embeddings - int(rows[position, 0, slot])


def _record_lookups(module: nn.Module, x: Tensor) -> list[tuple[Embedding, Tensor]]:
    lookups: list[tuple[Embedding, Tensor]] = []

    def record(table: Embedding, arguments: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        indices, *others = arguments
        # Positions are the same for all examples.
        if indices.ndim and indices.shape[0] % len(x) == 0:
            lookups.append((table, indices))
        # The forward pass must go on, also if the embedding is too small.
        return torch.zeros_like(indices), *others

    hooks = [part.register_forward_pre_hook(record) for part in module.modules() if isinstance(part, Embedding)]
    # The evaluator reports a model that fails on real examples.
    with suppress(Exception), torch.no_grad(), trial_run(module, x.device):
        module(x)
    for hook in hooks:
        hook.remove()
    return lookups
