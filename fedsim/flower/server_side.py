"""Use an aggregation rule or gossip as a Flower `Strategy` in your own ServerApp, with unchanged ClientApps.

    strategy = fedsim.flower.strategy("fedstale", beta=0.5, probabilities=[0.5] * 10, num_clients=10, seed=1)
    result = strategy.start(grid=grid, initial_arrays=ArrayRecord(model.state_dict()), num_rounds=20)

The messages are those of Flower's FedAvg: clients receive `arrays` and `config`, and return `arrays` and `metrics` with
`num-examples`. If the rule uses stored updates, the server keeps them: one model-sized vector per client seen so far.
Buffers are averaged over the participants and are not passed to the rule: integer arrays, batch norm's `running_mean`
and `running_var`, and the arrays in `buffers`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from inspect import signature
from math import inf
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import ArrayRecord
from flwr.serverapp.strategy import FedAvg

from fedsim.core import EnvironmentInfo, LocalTrainingConfig, Population, Rule, ScenarioError, Strategy
from fedsim.core.client_names import ClientNames
from fedsim.core.contracts import compute_objective_weights
from fedsim.core.strategy_traits import read_traits
from fedsim.data.client_naming import naming_clients
from fedsim.flower.deployment import Saving
from fedsim.flower.gossip import ServerAppGossip
from fedsim.flower.older_api import OlderOptions
from fedsim.flower.open_fleet import OpenFleetStrategy
from fedsim.flower.rounds import CLIENT_KEYS
from fedsim.flower.sampling import Sampler
from fedsim.flower.server_app_strategy import ServerAppStrategy as ServerAppStrategy
from fedsim.participation.cohort_resampling import is_independent_bernoulli
from fedsim.participation.selector import reject_adaptive_selector
from fedsim.plugins.typo_suggestions import did_you_mean
from fedsim.scenario import Scenario, from_dict, override, scenario_hash
from fedsim.scenario.auto import choose_window, describe_choice, get_supplied_keys
from fedsim.scenario.checks.pace import reject_ready_pace
from fedsim.scenario.deployable import UNBOUNDED_NOISE, explain_undeployable
from fedsim.strategies.gossip import Gossip

log = logging.getLogger("fedsim")


def strategy(
    name: str | Rule | Gossip,
    *,
    num_clients: int | None = None,
    probabilities: float | Sequence[float] | str | None = None,
    participation: Mapping[str, Any] | None = None,
    seed: int = 0,
    num_examples: Sequence[int] | None = None,
    fraction_evaluate: float = 1.0,
    out: str | Path | None = None,
    metrics: Mapping[str, Any] | None = None,
    identities: Sequence[str | int] | None = None,
    min_available_nodes: int | None = None,
    buffers: Sequence[str | int] | None = None,
    initial_models: Callable[[int], ArrayRecord] | None = None,
    average_rounds: int | None = None,
    fraction_train: float | None = None,
    round_s: float | None = None,
    client: Mapping[str, Any] | None = None,
    num_rounds: int | None = None,
    initial_parameters: Any = None,
    evaluate_fn: Callable[..., Any] | None = None,
    on_fit_config_fn: Callable[[int], dict[str, Any]] | None = None,
    on_evaluate_config_fn: Callable[[int], dict[str, Any]] | None = None,
    **options: Any,
) -> ServerAppStrategy | ServerAppGossip:
    """Return a strategy for either of Flower's APIs that runs one of fedsim's aggregation rules, or gossip.

    Each round's participants are drawn from the participation process, as in a fedsim run with the same seed.
    Its `select` then chooses among the drawn clients that are connected. A sampled client is absent if it is not
    connected, or does not deliver a valid reply in time.

    Each Flower node is one client. It can name itself with the entry `client-id` in its reply, or with `identity_mod`.
    With `num_clients`, a name from 0 to N - 1 is the client's number, and anonymous nodes are numbered in ascending
    order of their node IDs, which are random.

    Parameters
    ----------
    name : the name of a built-in rule, a plugin reference (`./rule.py:Name`), or a `Rule` object.
    num_clients : the total number of clients N, connected or not. Without it, the fleet is open, and N counts the
        clients seen so far. FedAvg, FedAU and `fedstale_recent` allow that.
    probabilities : the participation probabilities p_i, as one number or N numbers, or `estimated`. Numbers are used
        both to sample the participants and by the rule. If `participation` is given, only the rule uses them.
    participation : a participation process as in a scenario, such as {"kind": "markov", "probabilities": 0.5,
        "activation": 0.2}. The default is `bernoulli` if `probabilities` are numbers, and otherwise full participation.
    seed : the seed for client sampling and for the rule's random draws.
    num_examples : each client's number of examples, if `weights="examples"` needs it before the client has replied.
    fraction_evaluate : the fraction of connected nodes to evaluate on, as in Flower's FedAvg.
    out : a folder for the state, metrics and participants of each round. `start` continues the deployment in it.
    metrics : a scenario's `metrics` section, such as {"service": "http://lab:8080"}. It requires `out`.
    identities : what each client reports through `identity_mod`, if that is not its number.
    min_available_nodes : each round waits until this many nodes are connected. By default, only the first one waits.
    buffers : further arrays that are buffers, by position, by name or by the part of their name after the last dot.
    initial_models : for gossip, maps a client's number to its first model. By default, all start from `initial_arrays`.
    average_rounds : as `server.average_rounds` in a scenario. `start` then evaluates and returns the average model. It
        also calls `evaluate_fn` with the latest model, and reports those metrics with the prefix `latest_`.
    fraction_train : train this fraction of the connected clients, rounded down but at least two, instead of `select`.
    round_s : start a round every this many seconds, or as soon as the one before has ended if that takes longer.
    client : the keys `lr`, `lr_decay`, `schedule` and `train_config` of a scenario's `client` section. Each training
        message then has the round's rate as `lr` in its config.
    num_rounds : under the older API, that of the `ServerConfig`. Only `out` and `average_rounds` need it. With
        it, `auto` averages over a tenth of the rounds, under either API.
    initial_parameters, evaluate_fn, on_fit_config_fn, on_evaluate_config_fn : as in the older API's FedAvg.
    options : the rule's options. If `name` is a `Rule` object, they override its fields.

    Returns
    -------
    A Flower strategy. Call its `start` method in your ServerApp. Gossip returns the mean model of the clients that
    `mean_of` selects, and its method `client_arrays(client)` gives each client's own model.

    Raises
    ------
    ScenarioError : an option is unknown or invalid, or the rule needs more from the clients than ordinary training.
        Under one of Flower's privacy wrappers, round 1 raises it if the wrapper's noise does not cover the rule.

    Examples
    --------
    In the main function of your ServerApp::

        strategy = fedsim.flower.strategy("fedstale", beta=0.5, probabilities=0.5, num_clients=10, seed=1)
        result = strategy.start(grid=grid, initial_arrays=ArrayRecord(model.state_dict()), num_rounds=20)
    """
    is_open = num_clients is None
    if num_clients is None:
        listed = None if isinstance(probabilities, str) else probabilities
        lists = {"probabilities": listed, "num_examples": num_examples, "identities": identities}
        num_clients = _count_placeholders(lists, participation or {}, min_available_nodes)
    is_numeric = isinstance(probabilities, float | int) or not (probabilities is None or isinstance(probabilities, str))
    given = np.asarray(probabilities, float).tolist() if is_numeric else probabilities
    samples_by_default = participation is None and is_numeric
    if participation is None:
        participation = {"kind": "bernoulli", "probabilities": given} if is_numeric else {"kind": "full"}
    elif is_numeric:
        options["probabilities"] = [given] * num_clients if isinstance(given, float | int) else given
    if probabilities is not None and not is_numeric:
        options["probabilities"] = probabilities
    if options.get("server_noise", getattr(name, "server_noise", 0.0)):
        raise ScenarioError(UNBOUNDED_NOISE)
    own: dict[str, Any] = {
        "out": out,
        "metrics": metrics,
        "identities": identities,
        "min_available_nodes": min_available_nodes,
        "buffers": buffers,
        "initial_models": initial_models,
        "average_rounds": average_rounds,
        "fraction_train": fraction_train,
        "round_s": round_s,
        "client": client,
        "num_rounds": num_rounds,
    }
    own = {key: value for key, value in own.items() if value is not None}
    for key in list(own):
        # A plugin may have had an option of this name before this function did.
        with suppress(ScenarioError):
            _build_minimal_scenario(name, num_clients, participation, seed, {**options, key: own[key]})
            options[key] = own.pop(key)
    # A graph's file may name the clients. Under a rule, a saved deployment has read its files by position.
    is_gossip = getattr(name, "name", name) == "gossip"
    names = ClientNames.create(_read_identities(identities, num_clients) if is_gossip else None)
    fraction = own.pop("fraction_train", 1.0)
    older = OlderOptions(
        own.pop("num_rounds", None), initial_parameters, evaluate_fn, on_fit_config_fn, on_evaluate_config_fn
    )
    with naming_clients(names), _naming_arguments():
        scenario = _build_minimal_scenario(name, num_clients, participation, seed, options)
        if get_supplied_keys(scenario) is not None:
            # The ClientApp decides how the clients train.
            scenario = _build_minimal_scenario(scenario.strategy, num_clients, participation, seed, {})
            if older.num_rounds is not None and (window := choose_window(older.num_rounds)):
                own.setdefault("average_rounds", window)
            average = own.get("average_rounds", "none; give num_rounds to average over a tenth of them")
            log.warning("strategy: note: %s, average_rounds=%s", describe_choice(scenario), average)
        if problem := explain_undeployable(scenario.strategy):
            raise ScenarioError(problem)
        if isinstance(scenario.strategy, Gossip):
            scenario = _prepare_gossip(scenario, own.pop("initial_models", None), options)
        elif "initial_models" in own:
            raise ScenarioError("initial_models: only gossip has a model for each client; remove this argument")
        settings = _read_deployment_options(scenario, num_clients, **own)
    rule = scenario.strategy
    admits_clients = isinstance(rule, Rule) and rule.admits_clients
    if is_open and not admits_clients:
        raise ScenarioError(f"num_clients: is missing, and {read_traits(rule).name} needs to know all clients; give it")
    # A rule that divides by the weight of all clients needs the size of those that it has not seen.
    can_learn_sizes = admits_clients and getattr(rule, "normalise", "participants") == "participants"
    learns_sizes = is_open or (rule.weights == "examples" and num_examples is None and can_learn_sizes)
    if rule.weights == "examples" and not learns_sizes and (num_examples is None or len(num_examples) != num_clients):
        raise ScenarioError("strategy.weights: 'examples' requires num_examples, with one number for each client")
    examples = np.ones(num_clients, np.int64) if num_examples is None else np.array(num_examples, np.int64)
    reject_adaptive_selector(scenario.participation)
    reject_ready_pace(scenario.participation, "a Flower app")
    world = EnvironmentInfo(seed, num_clients, client_names=names)
    if not isinstance(fraction, int | float) or not 0 < fraction <= 1:
        raise ScenarioError(f"fraction_train: must be above 0 and at most 1, got {fraction!r}")
    if fraction < 1 and scenario.participation.select is not None:
        raise ScenarioError("fraction_train: participation.select also says how many clients train; remove one of them")
    sampler = Sampler(scenario.participation, world, fraction)
    weights = compute_objective_weights(rule.weights, examples)
    is_bernoulli = is_independent_bernoulli(scenario.participation) and not sampler.selects
    population = Population(
        examples, weights, sampler.probabilities, seed=seed, has_independent_participation=is_bernoulli
    )
    evaluation = FedAvg(1.0, fraction_evaluate, 1, 1, 1)
    settings["checks_examples"] = num_examples is not None and len(examples) == num_clients
    settings["samples_by_default"] = samples_by_default and bool(np.any(np.asarray(given) != 1))
    settings["older"] = older
    if not isinstance(rule, Gossip):
        assert isinstance(rule, Rule)
        if is_open:
            nobody = Population(examples[:0], weights[:0], seed=seed)
            return OpenFleetStrategy(rule, nobody, sampler, evaluation, learns_sizes=True, **settings)
        return ServerAppStrategy(rule, population, sampler, evaluation, learns_sizes=learns_sizes, **settings)
    # With a hash, the graph is cached and its file is not read in every round.
    world = replace(world, input_hash=scenario_hash(scenario))
    return ServerAppGossip(
        rule, population, sampler, evaluation, world=world, initial_models=initial_models, **settings
    )


def _count_placeholders(lists: Mapping[str, Any], participation: Mapping[str, Any], waits_for: int | None) -> int:
    """Return a number of clients with which the arguments of an open fleet can be checked."""
    select = participation.get("select") or {}
    others = {key: value for key, value in participation.items() if key != "select"}
    is_uniform = isinstance(select, Mapping) and select.get("how", "uniform") == "uniform"
    needs = [name for name, value in lists.items() if value is not None]
    if others not in ({}, {"kind": "full"}) or not is_uniform:
        needs.append("participation")
    if needs:
        raise ScenarioError(f"num_clients: is missing, and `{needs[0]}` needs to know all clients; give it")
    return max(count for count in (1, select.get("size"), waits_for) if isinstance(count, int))


@contextmanager
def _naming_arguments() -> Iterator[None]:
    """The arguments are checked as a scenario's keys and overrides, which the caller has never written."""
    try:
        yield
    except ScenarioError as error:
        problems = []
        for problem in error.problems:
            key = problem.key
            message = problem.message
            if key.rpartition(".")[0] == "strategy" and message.startswith("unknown key"):
                key = key.removeprefix("strategy.")
                hint = did_you_mean(key, signature(strategy).parameters) or message.removeprefix("unknown key")
                message = "unknown argument" + hint.replace("allowed here", "the rule's options are")
            problems.append(replace(problem, file="fedsim.flower.strategy", column=0, key=key, message=message))
        if not problems:
            raise
        raise ScenarioError(problems) from None


def _prepare_gossip(scenario: Scenario, initial_models: object, options: Mapping[str, Any]) -> Scenario:
    """Check gossip's options, and return a scenario that says how the clients start."""
    rule = scenario.strategy
    assert isinstance(rule, Gossip)
    if initial_models is not None and not callable(initial_models):
        text = f"must be a function from a client's number to its ArrayRecord, got {type(initial_models).__name__}"
        raise ScenarioError(f"initial_models: {text}")
    start = "common" if initial_models is None else "independent"
    if options.get("initialisation", start) != start:
        advice = "pass initial_models" if initial_models is None else "remove initial_models"
        text = f"is {rule.initialisation}, but the clients' first models are {start}; {advice}, or remove this option"
        raise ScenarioError(f"strategy.initialisation: {text}")
    return override(scenario, [("strategy.initialisation", start)])


def _read_identities(identities: Sequence[str | int] | None, num_clients: int) -> list[str] | None:
    names = None if identities is None else list(map(str, identities))
    if names is not None and not len(names) == len(set(names)) == num_clients:
        raise ScenarioError(f"identities: must list {num_clients} different values, one for each client; got {names}")
    return names


def _read_deployment_options(
    scenario: Scenario,
    num_clients: int,
    out: str | Path | None = None,
    metrics: Mapping[str, Any] | None = None,
    identities: Sequence[str | int] | None = None,
    min_available_nodes: int = 0,
    buffers: Sequence[str | int] | None = None,
    average_rounds: int | None = None,
    round_s: float = 0.0,
    client: Mapping[str, Any] | None = None,
) -> dict[str, Any]:
    work = None if client is None else _read_client(scenario, client)
    if not isinstance(round_s, int | float) or not 0 <= round_s < inf:
        raise ScenarioError(f"round_s: must be a number of seconds, got {round_s!r}")
    names = _read_identities(identities, num_clients)
    if min_available_nodes not in range(num_clients + 1):
        raise ScenarioError(f"min_available_nodes: must be from 0 to {num_clients}, got {min_available_nodes!r}")
    if isinstance(buffers, str | int):
        raise ScenarioError(f"buffers: must be a list of names or positions, such as [{buffers!r}]")
    if average_rounds is not None:
        scenario = override(scenario, [("server.average_rounds", average_rounds)])
    if metrics is not None:
        if not out:
            raise ScenarioError("metrics: only a saved deployment is recorded; add out=FOLDER")
        scenario = override(scenario, [("metrics", metrics)])
    if out and not scenario.strategy.resumable:
        raise ScenarioError(f"out: the state of {read_traits(scenario.strategy).name} cannot be saved; remove `out`")
    saving = Saving(out, scenario) if out else None
    return {
        "identities": names,
        "saving": saving,
        "min_available_nodes": min_available_nodes,
        "round_s": round_s,
        "buffers": buffers,
        "client": work,
        "average_rounds": None if isinstance(scenario.strategy, Gossip) else scenario.server.average_rounds,
    }


def _read_client(scenario: Scenario, client: Mapping[str, Any]) -> LocalTrainingConfig:
    if unknown := sorted(client.keys() - {*CLIENT_KEYS}):
        raise ScenarioError(f"client.{unknown[0]}: the ClientApp decides this; remove it, or send it in `train_config`")
    if "lr" not in client:
        raise ScenarioError("client.lr: is missing; give the clients' learning rate")
    rates = {key: value for key, value in client.items() if key != "train_config"}
    work = override(scenario, [("client", rates)]).client
    if work.has_per_step_lr:
        raise ScenarioError("client.schedule.by: the server sends one rate for each round; set it to round")
    return replace(work, train_config=dict(client.get("train_config") or {}))


def _build_minimal_scenario(
    name: str | Strategy, num_clients: int, participation: Mapping[str, Any], seed: int, options: Mapping[str, Any]
) -> Scenario:
    """Build a placeholder scenario in order to validate an aggregation rule and a client participation process."""
    return from_dict(
        {
            "name": "flower",
            "seed": seed,
            "rounds": 1,
            "data": {"dataset": "quadratic", "centers": [[0.0]] * num_clients},
            "model": {"name": "point", "init": [0.0]},
            "participation": dict(participation),
            "strategy": name if isinstance(name, Rule | Gossip) else {"name": name},
        },
        [(f"strategy.{key}", value) for key, value in options.items()],
    )
