"""Read each client's participation probability from a table."""

from __future__ import annotations

from dataclasses import replace
from itertools import compress
from pathlib import Path

import numpy as np

from fedsim.core import EnvironmentInfo
from fedsim.core.client_names import UNKNOWN, ClientIds
from fedsim.core.contracts import Vector
from fedsim.participation.membership import GroupEnvironment
from fedsim.participation.numeric_table import find_client_rows, read_client_table
from fedsim.tabular.numbers import DecimalMark


def read_probabilities(
    path: Path,
    column: str,
    client: str,
    world: EnvironmentInfo,
    ids: ClientIds | None,
    decimal: DecimalMark | None,
    encoding: str | None,
) -> Vector:
    """Return the probabilities of `world`'s clients. A group takes its rows from a table of all clients."""
    clients = np.arange(world.num_clients)
    while isinstance(world, GroupEnvironment):
        clients = world.members[clients]
        world = world.outer
    hint = "; name the column that identifies the clients with the option `client:`"
    table = read_client_table(
        path, (column,), world, ids, decimal, encoding, client=client, label_hint=hint, percent=True
    )
    # The clients of other groups need no value.
    unread = world.client_names.find(list(table.unread_labels.values()), world.num_clients, ids).positions
    spared = set(compress(table.unread_labels, ~np.isin(unread, np.append(clients, UNKNOWN))))
    table = replace(table, parse_problems=tuple(one for one in table.parse_problems if one.line not in spared))
    values = table.columns[column]
    is_wrong = ((values <= 0) | (values > 1)) & np.isin(table.columns["client"], clients)
    problems = table.build_invalid_row_errors(is_wrong, column, lambda row: _explain_range(values[row]))
    return values[find_client_rows(table, clients, world, problems)]


def _explain_range(value: float) -> str:
    advice = f"write a percentage as {value:g}%" if value > 1 else "every client must be able to participate"
    return f"must lie in (0, 1], got {value:g}: {advice}"
