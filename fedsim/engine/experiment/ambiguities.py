"""Find why a run's scores would be wrong, or would depend on a guess that a key can decide."""

from __future__ import annotations

from collections.abc import Iterator

from fedsim.core import ClientData
from fedsim.data import Partitioned
from fedsim.data.reading.arrays import detect_channels_last
from fedsim.data.traits import read_data_traits
from fedsim.engine.experiment.components import Experiment
from fedsim.engine.experiment.output_checks import find_output_problems
from fedsim.engine.experiment.sequence_warnings import find_sequence_problems
from fedsim.scenario import Scenario


def find_task_ambiguities(experiment: Experiment) -> Iterator[tuple[str, str]]:
    """Yield (key, message) for each problem of the loss, the outputs and the sequences."""
    if experiment.task is not None:
        yield from experiment.task_choice.find_problems()
        yield from find_output_problems(experiment.task_choice)
        yield from find_sequence_problems(experiment)


def find_layout_ambiguities(scenario: Scenario, data: ClientData) -> Iterator[tuple[str, str]]:
    """Yield a problem if the channels matter and seem to come last, although no key says so."""
    traits = read_data_traits(scenario.data)
    uses_channels = scenario.model.is_convolutional or scenario.client.augment or traits.normalise
    if (
        isinstance(data, Partitioned)
        and uses_channels
        and traits.layout is None
        and detect_channels_last(data.input_shape)
    ):
        problem = f"examples of shape {data.input_shape} look like images with channels last"
        advice = "write `layout: channels_last`, or `layout: channels_first` if the first axis is the channels"
        yield "data.layout", f"{problem}; {advice}"
