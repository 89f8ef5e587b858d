"""The size limits in docs/reference/limits.md are the ones that fedsim enforces."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest

from fedsim.core import ScenarioError
from fedsim.data.images.decoding import MAX_PIXELS
from fedsim.data.reading.table_columns import MAX_CATEGORIES
from fedsim.scenario import expand_sweep, load
from fedsim.scenario.checks.consistency import MAX_CLIENTS
from fedsim.scenario.loading import MAX_RUNS
from fedsim.scenario.yaml_reader import MAX_DEPTH
from fedsim.study.comparison.seeds import MAX_SEEDS

PAGE = (Path(__file__).parents[2] / "docs" / "reference" / "limits.md").read_text()
BASE = """name: a
rounds: 1
data: {dataset: synthetic, clients: 2}
model: {name: linear}
client: {lr: 1, local_steps: 1}
"""


def read_stated_limit(subject: str) -> int:
    """Return the number in the row of the limits table that starts with `subject`."""
    (number,) = re.findall(rf"^\| {subject}[^|]*\| ([\d,]+) \|", PAGE, re.MULTILINE)
    return int(number.replace(",", ""))


def test_page_states_the_limits_of_the_source() -> None:
    names = ("Clients", "Runs in a sweep", "Seeds", "Nesting depth", "Categories", "Pixels")
    assert list(map(read_stated_limit, names)) == [
        MAX_CLIENTS,
        MAX_RUNS,
        MAX_SEEDS,
        MAX_DEPTH,
        MAX_CATEGORIES,
        MAX_PIXELS,
    ]


@pytest.mark.parametrize(
    ("subject", "scenario"),
    [
        ("Clients", lambda count: BASE.replace("clients: 2", f"clients: {count}")),
        ("`size`", lambda count: BASE.replace("synthetic", f"image_folder, path: ., size: {count}")),
        ("Rounds", lambda count: BASE.replace("rounds: 1", f"rounds: {count}")),
        ("Runs in a sweep", lambda count: f"{BASE}sweep: {{seed: {list(range(count))}}}"),
        ("Nesting depth", lambda count: f"{BASE}sweep: {'[' * count}{']' * count}"),
    ],
)
def test_scenario_beyond_a_limit_is_rejected(subject: str, scenario: Callable[[int], str], tmp_path: Path) -> None:
    (tmp_path / "s.yaml").write_text(scenario(read_stated_limit(subject) + 1))
    with pytest.raises(ScenarioError) as error:
        expand_sweep(load(tmp_path / "s.yaml"))
    assert re.search(rf"\b{read_stated_limit(subject)}\b", str(error.value).replace(",", ""))
