"""Warnings about valid but probably unintended settings: runs without participants, and options without effect."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from fedsim.compression.none import NoCompression
from fedsim.core import Problem, Strategy
from fedsim.core.contracts import Ids
from fedsim.core.strategy_traits import read_traits
from fedsim.core.traits import ABSENT
from fedsim.data.table import Table
from fedsim.data.text import Text
from fedsim.data.traits import DataConfig
from fedsim.personal.local import LocalOnly
from fedsim.scenario.auto import describe_choice, get_supplied_keys
from fedsim.scenario.checks.consistency import predict_environment
from fedsim.scenario.checks.idle_settings import (
    find_draws_of_absent_groups,
    find_empty_shares,
    find_late_rounds,
    find_replaced_by_groups,
    find_rising_schedules,
    find_rounds_at_zero_rate,
    list_trace_clocks,
)
from fedsim.scenario.checks.memory_warnings import find_ineffective_memory_options
from fedsim.scenario.checks.no_participants import explain_why_no_client_update_arrives
from fedsim.scenario.checks.privacy_validity import list_uncovered_uses
from fedsim.scenario.checks.strategy.gossip import find_ineffective_gossip_options
from fedsim.scenario.checks.strategy.privacy import explain_withheld_epsilon
from fedsim.scenario.data_use import reading_data_for
from fedsim.scenario.lost_values import find_lost_values
from fedsim.scenario.plugins import find_metric_clashes
from fedsim.scenario.raw_scenario import build_error_at_location
from fedsim.scenario.scenario import Scenario
from fedsim.scenario.yaml_tree import find_yaml_node_or_ancestor, yaml_node_to_python_value
from fedsim.strategies.peers import is_gossip

FLOWER_ADAPTIVE_CLIPPING = (
    "DifferentialPrivacyClientSideAdaptiveClipping",
    "DifferentialPrivacyServerSideAdaptiveClipping",
)


def explain_missing_participants(scenario: Scenario, num_clients: int | None = None) -> tuple[str, str] | None:
    """Explain why a scenario would run without any participating client, if that is certain.

    Parameters
    ----------
    scenario : the scenario to check.
    num_clients : the number of clients in the loaded data. It is used if the scenario does not give the number.

    Returns
    -------
    The responsible section of the scenario and the reason, or None if a client may take part.

    Examples
    --------
    >>> from fedsim.scenario import from_dict
    >>> scenario = from_dict({"name": "demo", "rounds": 5, "data": {"dataset": "digits", "clients": 4},
    ...                       "model": {"name": "linear"}, "participation": {"kind": "schedule", "cohorts": [[]]}})
    >>> explain_missing_participants(scenario)
    ('participation', 'every listed cohort is empty')
    """
    count = num_clients if scenario.num_clients is None else scenario.num_clients
    # A buffered server waits for its updates, however many rounds that takes. Another check rejects it if none arrive.
    if count is None or scenario.buffered_server is not None:
        return None
    sections = scenario.effective_participation, scenario.devices, scenario.groups
    world = predict_environment(scenario.data, scenario.folder, sections, scenario.seed, count)
    if world is None:
        return None
    return explain_why_no_client_update_arrives(
        scenario.effective_participation,
        scenario.devices,
        scenario.client.local_steps,
        world,
        scenario.rounds,
        scenario.groups,
    )


def explain_equal_client_weights(scenario: Scenario, num_examples: Ids) -> str | None:
    """Return a note if clients of different sizes count equally only because `weights` is not set."""
    if scenario.origin is None or names_uniform_weights(yaml_node_to_python_value(scenario.origin.tree)):
        return None
    return describe_equal_client_weights(scenario, int(num_examples.min()), int(num_examples.max()))


def names_uniform_weights(value: object, key: str = "") -> bool:
    """Search all sections, because `weights` may stand in an entry of `compare:` or be an axis of `sweep:`."""
    if isinstance(value, dict):
        return any(names_uniform_weights(item, name) for name, item in value.items())
    if isinstance(value, list):
        return any(names_uniform_weights(item, key) for item in value)
    return key.rpartition(".")[2] == "weights" and value == "uniform"


def describe_equal_client_weights(scenario: Scenario, smallest: int, largest: int) -> str | None:
    """Return a note if clients of these sizes count equally, and the strategy could weight them by size."""
    rule = scenario.strategy.rule or scenario.strategy
    # An even split leaves a difference of one example.
    if rule.weights != "uniform" or largest - smallest <= 1:
        return None
    if any(key == "weights" for key, _ in replace(rule, weights="examples").find_problems()):
        return None  # The method itself defines the weights.
    return (
        f"{'.'.join(_locate_weights(scenario))}: clients with {smallest:,} to {largest:,} examples count equally, "
        "unlike in McMahan et al.; set `weights: examples` to weight them by size, or `uniform` to hide this note"
    )


def _locate_weights(scenario: Scenario) -> tuple[str, ...]:
    rule = scenario.strategy.rule or scenario.strategy
    return ("strategy", "weights") if rule is scenario.strategy else ("strategy", "inner", "weights")


def _find_ineffective_options(scenario: Scenario) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield (key path, reason) for each option that has no effect in this scenario."""
    probe = scenario.probe
    uplink = scenario.uplink
    rule = scenario.strategy
    stop = scenario.stop
    if probe is not None and probe.every > scenario.rounds:
        yield ("probe", "every"), f"the probe never runs, because the run ends after {scenario.rounds} rounds"
    if isinstance(uplink, NoCompression) and uplink.feedback != "none":
        yield ("uplink", "feedback"), "has no effect, because codec is none"
    if is_gossip(rule):
        yield from find_ineffective_gossip_options(rule)
        if scenario.server.average_rounds is not None:
            yield ("server", "average_rounds"), "has no effect on gossip, which keeps its own mean over the clients"
    for key, reason in find_ineffective_memory_options(scenario):
        yield ("memory", key), f"has no effect, because {reason}"
    if isinstance(scenario.personal, LocalOnly) and scenario.client.proximal_mu:
        yield ("client", "proximal_mu"), "has no effect, because `personal: local` has no global model to stay close to"
    if withheld := explain_withheld_epsilon(scenario):
        yield ("strategy", "dp_delta"), f"no epsilon is reported, because {withheld}"
    if (privacy := scenario.effective_privacy) is not None and privacy.delta is not None:
        for key, use in list_uncovered_uses(scenario):
            yield tuple(key.split(".")), f"{use} without noise, which epsilon does not cover"
    if stop is not None and stop.worse_than and min(stop.worse_than)[0] > scenario.rounds:
        yield ("stop", "worse_than"), f"has no effect, because the run ends after {scenario.rounds} rounds"
    if stop is not None and stop.patience is not None:
        every = scenario.evaluate.every if str(stop.metric).startswith(("test_", "latest_")) else 1
        num_evaluations = (scenario.rounds - 1) // every + len(stop.worse_than or ())
        if stop.patience > num_evaluations:
            yield (
                ("stop", "patience"),
                f"has no effect, because there are only {num_evaluations} evaluations between the first and the last; "
                "lower it, or evaluate more often",
            )
    yield from ((("strategy", key), text) for key, text in _find_ineffective_strategy_options(rule))
    yield from _find_server_type_warnings(scenario)
    yield from _find_idle_settings(scenario)


def _find_idle_settings(scenario: Scenario) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield the warnings that an entry of `compare:` can cause without setting their key."""
    yield from find_metric_clashes(scenario)
    yield from find_late_rounds(scenario)
    yield from find_draws_of_absent_groups(scenario)
    yield from find_rounds_at_zero_rate(scenario)
    yield from find_rising_schedules(scenario)
    if scenario.num_clients is not None and not scenario.pooled:
        yield from find_empty_shares(scenario, scenario.num_clients)


def _find_server_type_warnings(scenario: Scenario) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield (key path, warning) for scenario settings that do not suit the server type, synchronous or asynchronous.

    An example is a strategy for asynchronous training that is used with a synchronous server.
    """
    server = scenario.buffered_server
    rule = scenario.strategy.rule
    if server is None:
        if rule is not None and rule.asynchronous:
            text = f"{read_traits(scenario.strategy).name} runs in synchronous rounds here, so no update is stale"
            yield ("strategy", "name"), f"{text}; for asynchronous training, add `server: {{kind: buffered}}`"
    elif server.simulates_update_arrival_times:
        for path, trace_s in list_trace_clocks(scenario):
            if trace_s != server.round_s:
                text = f"one round covers {trace_s:g} s of the trace, but lasts {server.round_s:g} simulated seconds"
                yield path, f"{text}; set server.round_s equal to it, so that the trace advances with simulated time"
    elif server.arrivals is not None and scenario.devices is not None and scenario.devices.deadline_s is not None:
        yield ("devices", "deadline_s"), "has no effect, because `server.arrivals` lists the updates that arrive"


def _find_ineffective_strategy_options(rule: Strategy) -> Iterator[tuple[str, str]]:
    """Yield (key, reason) for each strategy option that does not do what it suggests."""
    traits = read_traits(rule)
    if not traits.may_divide_by_probabilities and traits.probabilities not in (ABSENT, "known"):
        yield "probabilities", f"has no effect with `normalise: {traits.normalise}`; only inverse_probability uses it"
    is_estimated = traits.may_divide_by_probabilities and traits.may_estimate_probabilities
    if not is_estimated and traits.cutoff not in (ABSENT, None, getattr(type(rule), "cutoff", None)):
        yield "cutoff", "has no effect, because the rule does not divide by estimated probabilities"
    if traits.flower in FLOWER_ADAPTIVE_CLIPPING:
        text = "Flower 1.41's adaptive clipping moves its bound the wrong way: the bound falls when updates are clipped"
        yield "flower", f"{text}; use fixed clipping, or fedavg with `privacy: {{kind: central, adaptive: {{}}}}`"


def _find_ineffective_compare_options(scenario: Scenario) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield (key path, reason) for each option that is set in an entry of `compare:` but has no effect."""
    variants = scenario.origin.variants if scenario.origin is not None else ()
    common = set(_find_idle_settings(scenario))
    for variant in variants:
        own = set(_find_idle_settings(variant.scenario)) - common
        for path, text in _find_ineffective_options(variant.scenario):
            if ".".join(path) in variant.overridden_keys or (path, text) in own:
                yield ("compare", str(variant.position), *path), text
    rules = scenario.compare or ()
    taken = {variant.position for variant in variants}
    indices = (index for index in range(len(rules) + len(taken)) if index not in taken)
    for index, rule in zip(indices, rules, strict=False):
        yield from ((("compare", str(index), key), text) for key, text in _find_ineffective_strategy_options(rule))
        for path, text in _find_idle_settings(replace(scenario, strategy=rule)):
            if (path, text) not in common:
                yield ("compare", str(index), *(path[1:] if path[0] == "strategy" else path)), text


def _dataset_uses_character_tokens(data: DataConfig) -> bool:
    """Return whether a text dataset uses one token ID per character."""
    return not data.is_token_id_file if isinstance(data, Text) else data.dataset in ("shakespeare", "leaf")


def find_warnings(scenario: Scenario, *, single_run: bool = False) -> Iterator[Problem]:
    """Yield a warning, with its location, for each setting that is valid but probably unintended.

    Parameters
    ----------
    scenario : the scenario to check.
    single_run : whether the scenario runs once, and not as a study. The entries of `compare:` are then not checked.

    Yields
    ------
    One `Problem` per warning, with the file, line and key of the setting.

    Examples
    --------
    >>> from fedsim.scenario import from_dict
    >>> scenario = from_dict({"name": "demo", "rounds": 5, "data": {"dataset": "digits", "clients": 4},
    ...                       "model": {"name": "linear"}})
    >>> list(find_warnings(scenario))
    []
    """
    if scenario.origin is not None and get_supplied_keys(scenario) is not None:
        location = find_yaml_node_or_ancestor(scenario.origin.tree, ("strategy",)).location
        yield build_error_at_location(location, "strategy", f"note: {describe_choice(scenario)}")
    yield from find_lost_values(scenario, "run" if single_run else None)
    yield from find_setting_warnings(scenario, single_run=single_run)


def find_setting_warnings(scenario: Scenario, *, single_run: bool = False) -> Iterator[Problem]:
    """Yield the warnings about the final values. A study reports the values that it loses by itself."""
    if scenario.origin is None:
        return
    empty_run = explain_missing_participants(scenario)
    notices = [*_find_ineffective_options(scenario), *find_replaced_by_groups(scenario)]
    if not single_run:
        notices += _find_ineffective_compare_options(scenario)
    if isinstance(scenario.data, Table):
        seed = scenario.effective_data_seed
        with reading_data_for(scenario.task, scenario.evaluate.held_out, seed):
            in_table = [*scenario.data.find_warnings_in(scenario.folder, seed, scenario.loss_target_kind)]
        notices += [(("data", key), text) for key, text in in_table]
    if scenario.model.name == "huggingface" and _dataset_uses_character_tokens(scenario.data):
        text = "the model gets one id per character, not the ids of its own tokenizer"
        notices.append((("data", "dataset"), f"{text}; for a pretrained model, use `dataset: table` with `text`"))
    if empty_run is not None:
        section, reason = empty_run
        notices.append(((section,), f"no client takes part in any of {scenario.rounds:,} rounds; {reason}"))
    for path, text in notices:
        location = find_yaml_node_or_ancestor(scenario.origin.tree, path).location
        origin = scenario.origin
        yield Problem(location.file or origin.file, location.line, location.column, ".".join(path), f"warning: {text}")
