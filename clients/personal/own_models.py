"""Queries about each client's own model: the shared parameters, with its buffers, private tensors and custom state."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import numpy as np

from fedsim.clients.client_evaluation import LAST_SEEN, build_fine_tuning_config, evaluate_client_models
from fedsim.clients.hooks.local_buffers import add_read_only_buffers
from fedsim.clients.node import Node
from fedsim.clients.personal.prediction import create_predictor
from fedsim.clients.personal.state import PERSONAL_STATE
from fedsim.clients.personal.trainer import PersonalTrainer
from fedsim.clients.storage_formats import Rows
from fedsim.clients.store import OWN_BUFFERS
from fedsim.core.contracts import Ids, Parameters, Vector
from fedsim.core.personalization import PersonalMethod
from fedsim.core.rng import Mask
from fedsim.pipeline.runner import read_with_initial_value


def build_client_models(node: Node, params: Parameters, clients: Ids, round: int) -> tuple[Rows, Mask]:
    """Return each client's own model after `round`, and which clients have state for it. Do not modify them.

    `params` is the server's model, one row per client, or empty if the node holds the models.
    """
    store = node.store
    size = node.trainer.layout.size
    store.commit_or_roll_back(round)
    if node.model_store is not None and not len(params):
        params = store.read(node.model_store, clients)[1]
    if params.ndim == 1:
        params = node.device.move_array_or_reuse_copy("model", params)
    params = node.device.move_array(params)
    seen = _have_custom_state(node, clients)
    if OWN_BUFFERS in store:
        own = read_with_initial_value(store, OWN_BUFFERS, clients, node.hooks.state[OWN_BUFFERS])
        shared = np.broadcast_to(params[..., :size], (len(clients), size))
        params = np.concatenate([shared, add_read_only_buffers(own, params[..., size:])], axis=1)
        seen |= store.has_stored(OWN_BUFFERS, clients)
    models, has_state = node.trainer.build_client_models(params, clients)
    if store.states is not None:
        models = node.trainer.personalize(models, clients, round, store.states.current)
    # If the node holds the models, every client has state from the start, which does not show that it has trained.
    return models, (seen | has_state) & (node.model_store is None)


def _have_custom_state(node: Node, clients: Ids) -> Mask:
    states = {} if node.store.states is None else node.store.states.current
    return np.array([bool(states.get(client)) for client in clients.tolist()], bool)


def evaluate_clients(
    node: Node,
    params: Parameters,
    clients: Ids,
    round: int,
    personal: bool,
    epochs: int,
    lr: float,
    shared: Mapping[str, Any],
) -> dict[str, Any]:
    """Score each client's own model on its own examples after `round`, as the fields of `PersonalScores`.

    With `personal`, the model is fine-tuned for `epochs` at `lr`. `shared` has the server's arrays for
    `PersonalMethod.predict`. A score that is not evaluated is NaN. Nothing is stored.
    """
    store = node.store
    trainer = node.trainer
    store.commit_or_roll_back(round)
    has_state = _have_custom_state(node, clients)
    current, last_seen = np.full((2, len(clients)), np.nan)

    def get_current(group: Ids) -> Rows:
        # One client that holds the pooled data is scored on the test examples of all.
        owners = group if node.evaluator.data.num_clients > 1 else np.zeros(1, np.int64)
        models, has_state[clients.searchsorted(group)] = build_client_models(node, params, owners, round)
        return models if len(owners) == len(group) else np.broadcast_to(models, (len(group), models.shape[1]))

    def get_last_seen(group: Ids) -> Rows:
        return build_client_models(node, store.read(LAST_SEEN, group)[1], group, round)[0]

    method = trainer.method if isinstance(trainer, PersonalTrainer) else PersonalMethod()
    evaluate = partial(
        evaluate_client_models, node.evaluator, predict=create_predictor(method, shared, node.hooks.setup.outputs)
    )
    if personal:
        tuning = build_fine_tuning_config(trainer.work, epochs, lr) if epochs else method.get_fine_tuning(trainer.work)
        current[:] = evaluate(get_current, clients, tuning, round)
    if LAST_SEEN in store:
        stored = store.has_stored(LAST_SEEN, clients)
        last_seen[stored] = evaluate(get_last_seen, clients[stored])
    return {"has_state": has_state, "personal": current, "last_seen": last_seen}


def find_personalized_clients(node: Node, round: int) -> Ids:
    """Return the sorted IDs of the clients that have a model of their own after `round`."""
    store = node.store
    ids = set()
    store.commit_or_roll_back(round)
    for name in store.memories.keys() & {PERSONAL_STATE, OWN_BUFFERS, node.model_store}:
        ids |= {client for client, _ in store.memories[name].items()}
    if store.states is not None and node.trainer.work.work.personalizes:
        ids |= {*store.states.current}
    return np.array(sorted(ids), np.int64)


def read_client_tensors(node: Node, params: Parameters, clients: Ids, round: int, ranges: Ids) -> Rows:
    """Return parts of each client's own model. Each row of `ranges` has the start and the end of one part."""
    parts = []
    # A GPU may have room for only a few of the models that the node holds.
    for some in clients[:, None] if node.device.is_gpu and node.model_store and len(clients) else [clients]:
        models, _ = build_client_models(node, params, some, round)
        parts.append(np.asarray(np.concatenate([models[:, first:end] for first, end in ranges.tolist()], axis=1)))
    return np.concatenate(parts)


def compute_client_losses(node: Node, models: Parameters, clients: Ids) -> Vector:
    """Return the mean loss of each model on each client's examples, as an array (clients, models)."""
    if PERSONAL_STATE in node.store:
        # This runs between two rounds, when the writes of the last round are still pending.
        node.store.memories[PERSONAL_STATE].commit()
    return np.stack([node.trainer.compute_losses(params, clients) for params in models], axis=1)


def measure_losses(node: Node, params: Parameters, clients: Ids, round: int, one_batch: bool) -> Vector:
    """Return each client's mean loss before `round`, over all its examples or over one batch."""
    node.discard_round(round)
    return node.trainer.compute_losses(params, clients, round if one_batch else None)
