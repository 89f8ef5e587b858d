"""What clipping at the clients, and noise of the server, ask of the other sections."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from fedsim.participation.processes.bernoulli import Bernoulli
from fedsim.participation.processes.uniform import Uniform
from fedsim.scenario.checks.triggers import Found, about
from fedsim.strategies.fedavg import FedAvg

KEY, DELTA = "server_noise", "dp_delta"


@about("client.clip_update")
def updates_that_are_clipped_are_sent_to_a_server(client: Any, strategy: Any) -> Found:
    """Between peers there are models, and no updates."""
    if strategy.name == "gossip":
        yield ("client", "clip_update"), "clips what a client sends to a server, and in gossip clients send models"


@about("strategy.server_noise", each=True)
def one_client_moves_the_sum_by_what_is_known(strategy: Any) -> Found:
    """Noise is measured by how far one client can move the sum, which is known before the run."""
    if type(strategy) is not FedAvg:
        text = "is measured by FedAvg's own sum, and a class derived from it may ask for another"
        yield ("strategy", KEY), text
    if strategy.correction is not None:
        text = "client.clip_update bounds deltas, and a correction has clients start elsewhere or send more"
        yield ("strategy", KEY), f"{text}; leave one out"
    if strategy.normalise == "inverse_probability" and strategy.probabilities == "estimated":
        text = "is measured by the largest a_i / p_i, which an estimate does not bound; list the p_i"
        yield ("strategy", KEY), text


@about("strategy.dp_delta", each=True)
def epsilon_can_be_told(strategy: Any) -> Found:
    """The accountant knows a range of noise, on a sum that is not divided by who came."""
    if not 0.1 <= strategy.server_noise <= 1e6:
        yield ("strategy", DELTA), f"epsilon is told of server_noise from 0.1 to 1e6; got {strategy.server_noise:g}"
    if strategy.normalise == "participants" and strategy.weights != "uniform":
        text = "the sum is divided by the weight of who came, which has no noise; use weights: uniform"
        yield ("strategy", DELTA), text


@about("strategy.server_noise", each=True)
def noise_has_a_scale(strategy: Any, client: Any) -> Found:
    """Noise is measured by the bound on what one client can send."""
    if client.clip_update is None:
        text = "is a multiple of client.clip_update, the bound on what one client can do; give that too"
        yield ("strategy", KEY), text


@about("strategy.server_noise", each=True)
def noise_goes_on_clipped_deltas(strategy: Any, uplink: Any) -> Found:
    """What a codec gives back may be longer than the bound."""
    if uplink is not None:
        text = "is measured by client.clip_update, and what is decoded of an uplink may be longer; leave one out"
        yield ("strategy", KEY), text


@about("strategy.dp_delta", each=True)
def epsilon_is_known(strategy: Any, participation: Any, devices: Any, faults: Any, on_client_error: Any) -> Found:
    """Epsilon is known where cohorts are samples: of a fixed size, or by coins of one probability."""
    yield from ((("strategy", DELTA), text) for text in _unaccounted(strategy, participation))
    if devices is not None or faults is not None or on_client_error == "drop":
        text = "is accounted for where all who are sampled deliver: leave out devices, faults and on_client_error: drop"
        yield ("strategy", DELTA), text


def _unaccounted(strategy: Any, participation: Any) -> Iterator[str]:
    known = "epsilon is known for participation of the kinds uniform, and bernoulli with one probability for all"
    if isinstance(participation, Bernoulli):
        p = participation.probabilities
        if not (isinstance(p, float | int) or (isinstance(p, tuple | list) and len(set(p)) == 1)):
            yield f"{known}; here they differ"
        elif strategy.normalise == "participants":
            yield "normalise: participants divides by how many came, which has no noise; use population"
    elif not isinstance(participation, Uniform):
        yield f"{known}; got {participation.kind}"
    if participation.modified:
        yield f"{known}, neither modulated nor selected from"
