"""The output of `fedsim data`: statistics checked by hand, and a plot for any number of clients and labels."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from fedsim.analysis.render.figures import render_panels_png
from fedsim.analysis.views.partition import chart_partition
from fedsim.data.digits import Digits
from fedsim.data.partition_summary import PartitionSummary, summarize_labels
from fedsim.data.partitions.dirichlet import Dirichlet
from fedsim.data.synthetic import Synthetic

PNG = b"\x89PNG\r\n\x1a\n"


def plot_partition(summary: Any, title: str, subtitle: str) -> bytes:
    return render_panels_png(title, chart_partition(summary, subtitle), columns=1, width=10)


def summary_of(labels: list[list[int]]) -> PartitionSummary:
    counts = np.array(labels)
    return PartitionSummary(counts.sum(axis=1), np.arange(len(counts)), counts)


def test_statistics_equal_a_hand_calculation() -> None:
    summary = summary_of([[4, 0, 0], [1, 1, 2]])
    assert summary.overall_label_shares.tolist() == [0.625, 0.125, 0.25]
    assert summary.num_distinct_labels.tolist() == [1, 3]
    assert summary.label_entropy.tolist() == [0, 1.5]
    assert summary.total_variation_distance.tolist() == [0.375, 0.375]


def test_data_in_memory_is_summarized_for_all_clients() -> None:
    data = Digits(clients=30).load(seed=1)
    summary = summarize_labels(data)
    np.testing.assert_array_equal(summary.label_counts, data.label_counts())
    np.testing.assert_array_equal(summary.num_examples, data.num_examples)


def test_generated_data_is_summarized_for_a_sample_of_clients() -> None:
    summary = summarize_labels(Synthetic(clients=1_000_000, examples=20, dimension=4).load(seed=1))
    assert summary.sampled_clients.tolist() == list(range(0, 1_000_000, 1000))
    assert summary.label_counts.sum(axis=1).tolist() == [20] * 1000
    assert len(summary.num_examples) == 1_000_000


@pytest.mark.slow
@pytest.mark.parametrize("clients", [1, 450, *(pytest.param(count, marks=pytest.mark.full) for count in (30, 90))])
def test_the_plot_is_drawn_for_any_number_of_clients(clients: int) -> None:
    data = Digits(clients=clients, partition=Dirichlet(alpha=0.1)).load(seed=1)
    assert plot_partition(summarize_labels(data), "name", "what").startswith(PNG)


@pytest.mark.slow
@pytest.mark.parametrize("classes", [100, *(pytest.param(count, marks=pytest.mark.full) for count in (2, 10))])
def test_the_plot_is_drawn_for_any_number_of_labels(classes: int) -> None:
    data = Synthetic(clients=12, classes=classes, dimension=5).load(seed=1)
    assert plot_partition(summarize_labels(data), "name", "what").startswith(PNG)


@pytest.mark.slow
def test_the_plot_is_the_same_every_time() -> None:
    summary: Any = summarize_labels(Digits(clients=10).load(seed=1))
    assert plot_partition(summary, "name", "what") == plot_partition(summary, "name", "what")


@pytest.mark.parametrize("title", ["costs $5 and $x_{", "n" * 200], ids=["dollars", "long"])
@pytest.mark.slow
def test_any_name_may_be_the_title(title: str) -> None:
    assert plot_partition(summary_of([[4, 0], [1, 1]]), title, "what").startswith(PNG)


def test_labels_are_stacked_for_each_client_and_for_all():
    sizes, labels = chart_partition(summary_of([[1, 3], [6, 0]]), "")
    assert [*labels.x.ticks.values()] == ["1", "0", "all"]
    assert sizes.marks[0].height == [6, 4]
    assert labels.marks[1].bottom == pytest.approx([1, 0.25, 0.7])
    assert labels.marks[1].height == pytest.approx([0, 0.75, 0.3])
