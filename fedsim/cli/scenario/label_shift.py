"""The part of `fedsim participation` that says whether the clients' data depend on how often they come."""

from __future__ import annotations

from math import ceil, log10
from textwrap import fill
from typing import Any

import numpy as np
import typer

from fedsim.analysis.views.chart import Picture
from fedsim.analysis.views.schedule import chart_label_shift
from fedsim.core import ClientData, ParticipationProcess
from fedsim.core.client_labels import ClientLabels
from fedsim.core.contracts import Ids
from fedsim.data import Partitioned
from fedsim.data.client_labels import read_client_labels
from fedsim.participation.held_out_clients import draw_held_out_clients
from fedsim.participation.label_shift import LabelShift, ShiftMeter
from fedsim.participation.selector import get_adaptive_selector
from fedsim.participation.traces.nesting import find_dropouts, list_dropout_traces
from fedsim.scenario import Scenario
from fedsim.strategies.clusters.clustered import get_clients_per_cluster
from fedsim.system.terminal import escape_control_characters

MAX_GENERATED_CLIENTS = 20_000
"""Of data that are generated on demand, at most this many clients are counted."""
MAX_NAMED = 3
_NEGLIGIBLE = 0.0005
_WIDTH = 100


def sample_labels(data: ClientData) -> tuple[ClientLabels | None, Ids | None]:
    """Return the clients' labels, and the clients if they are only a sample."""
    if isinstance(data, Partitioned) or data.num_clients <= MAX_GENERATED_CLIENTS:
        return read_client_labels(data), None
    clients = np.linspace(0, data.num_clients - 1, MAX_GENERATED_CLIENTS).astype(np.int64)
    return read_client_labels(data, clients), clients


class ReplyCounter:
    """Follows a synchronous process, and counts the clients that reply, as far as that is known without the model."""

    def __init__(self, scenario: Scenario, data: ClientData, process: ParticipationProcess) -> None:
        weights = np.ones(data.num_clients) if scenario.strategy.weights == "uniform" else data.num_examples
        held_out = draw_held_out_clients(scenario.evaluate.held_out, data.num_clients, scenario.effective_data_seed)
        self.meter = ShiftMeter(np.where(held_out, 0.0, weights))
        self._scenario = scenario
        self._traces = list_dropout_traces(process)
        self.limit = ""
        devices = scenario.effective_devices
        if devices is not None and (devices.can_drop_clients or self._traces):
            self.limit = "This also counts the clients that are late or drop out; a run's own label shift does not."
            self._traces = []

    def add_round(self, round: int, cohort: Ids) -> None:
        if self._traces:
            cohort = cohort[~find_dropouts(self._traces, round, cohort, None)]
        if (faults := self._scenario.faults) is not None:
            cohort = faults.remove_failed_clients(self._scenario.seed, round, cohort)
        self.meter.add_round(cohort)


def show_label_shift(
    scenario: Scenario, meter: ShiftMeter, labels: ClientLabels | None, sample: Ids | None, limit: str = ""
) -> tuple[dict[str, Any], dict[str, Picture]]:
    """Print the answer, and return its numbers and its chart. `limit` says what the meter could not know."""
    if labels is None or len(labels.names) < 2:
        return {}, {}
    shift = meter.measure(labels, scenario.seed, sample)
    if shift is None:
        return {}, {}
    limits = [limit] if limit else []
    if sample is not None:
        limits.append(f"Only {len(sample):,} of the clients are counted, which can make these values too large.")
    # The picture of the available clients is still useful, but its shift is not that of training.
    if _selects_by_training(scenario):
        typer.echo("\nThe label shift depends on whom the server selects during training. A run's summary.json has it.")
        return {}, {"labels": chart_label_shift(shift, "among the available clients")}
    median, high = np.quantile(shift.by_chance, [0.5, 0.95]).tolist()
    numbers = {
        "value": shift.value,
        "by_chance": {"median": median, "high": high},
        "of": labels.kind,
        "weights": scenario.strategy.weights,
        "shares": [
            {"name": name, "data": data, "training": training}
            for name, data, training in zip(labels.names, shift.data.tolist(), shift.training.tolist(), strict=True)
        ],
        "limits": limits,
    }
    text = escape_control_characters(" ".join([_answer(shift, median, high), *limits]))
    # A number stays on one line with its percent sign.
    typer.echo("\n" + fill(text.replace(" %", "\0%"), _WIDTH, break_on_hyphens=False).replace("\0", " "))
    return {"label_shift": numbers}, {"labels": chart_label_shift(shift)}


def _selects_by_training(scenario: Scenario) -> bool:
    is_adaptive = get_adaptive_selector(scenario.effective_participation) is not None
    return is_adaptive or get_clients_per_cluster(scenario.strategy) is not None


def _answer(shift: LabelShift, median: float, high: float) -> str:
    if shift.value < _NEGLIGIBLE:
        return "Training sees the same mix of labels as the data hold: the label shift is 0."
    digits = 2 if min(shift.value, median) >= 0.02 and abs(shift.value - high) >= 0.01 else 3
    verdict = "Data and availability are tied"
    if shift.value <= high + 1e-9:
        verdict = "Data and availability are tied no more than by chance"
    answer = (
        f"{verdict}: the label shift is {shift.value:.{digits}f}, where random assignments give {median:.{digits}f} "
        f"(95 % of them at most {high:.{digits}f})."
    )
    lacks = shift.data - shift.training
    rarest = [k for k in np.argsort(-lacks, kind="stable")[:MAX_NAMED].tolist() if lacks[k] >= lacks.max() / 10]
    # The two shares of a label must not round to the same number.
    decimals = max(0, ceil(log10(0.02 / lacks[rarest].min())))
    named = [
        f"{shift.labels.describe(k)} ({100 * shift.training[k]:.{decimals}f} % instead of "
        f"{100 * shift.data[k]:.{decimals}f} %)"
        for k in rarest
    ]
    return f"{answer} Training sees too little of {', '.join(named)}."
