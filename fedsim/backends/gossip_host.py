"""The host for decentralized (gossip) training, in which clients keep their own models and exchange them.

A round has several phases. In each phase, a host reads the models that all hosts published in the previous phase. It
then sends its replies to the driver, and publishes its own models directly to the other hosts.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import fields
from time import perf_counter
from typing import Any

import numpy as np
from flwr.app import RecordDict

from fedsim.backends import pickling
from fedsim.backends.host import HostPlan, Publications
from fedsim.backends.records import pack, unpack
from fedsim.clients import numerics
from fedsim.clients.evaluation import Evaluator
from fedsim.clients.gossip.node import PeerNode
from fedsim.clients.training import Trainer
from fedsim.core import ClientData
from fedsim.strategies.peers.mixing import MixingRows
from fedsim.system.remote_folder import call_node_method


class PeerHost:
    """The gossip nodes of one host, which share a trainer and an evaluator."""

    def __init__(self, plan: HostPlan, data: ClientData, nodes: Sequence[int]) -> None:
        numerics.pin_numerics(plan.device)
        pickling.register()
        peers = plan.peers
        assert peers is not None, "a gossip host needs `plan.peers`"
        self.plan = plan
        self.trainer = Trainer(
            plan.model, plan.work, data, plan.seed, plan.device, plan.task.loss if plan.task else None
        )
        evaluator = Evaluator(
            plan.model,
            data,
            peers.weights,
            plan.device,
            plan.task,
            plan.seed,
            plan.evaluation_batch,
            kernel=self.trainer.plan.kernel,
        )
        limit = plan.work.timeout_s
        self.nodes = {index: PeerNode(index, self.trainer, peers, evaluator, plan.faults, limit) for index in nodes}

    def handle_all(
        self, calls: Sequence[tuple[int, RecordDict]], published: Iterable[Publications] = ()
    ) -> tuple[list[RecordDict], float, Publications]:
        """Handle a phase's messages in node order. Return the replies, the seconds taken, and the new publications."""
        began = perf_counter()
        received = {node: offer for offers in published for node, offer in offers.items()}
        replies, offers = [], {}
        for node, content in sorted(calls, key=lambda call: call[0]):
            reply, offer = self._handle(self.nodes[node], content, received)
            replies.append(reply)
            if offer is not None:
                offers[node] = offer
        return replies, perf_counter() - began, offers

    def _handle(self, node: PeerNode, content: RecordDict, received: Publications) -> tuple[RecordDict, Any]:
        action, asked, arrays = unpack(content)
        values: dict[str, Any] = {}
        vectors: Mapping[str, np.ndarray[Any, Any]] = {}
        offer: Any = None
        match action:
            case "train":
                values, clients, offer = node.train(asked["round"], arrays["clients"])
                vectors = {"clients": clients}
            case "merge":
                rows = MixingRows(**{field.name: arrays[field.name] for field in fields(MixingRows)})
                values = node.merge(asked["round"], rows, (arrays["kept"], arrays["uses"]), received)
            case "total":
                offer = node.sum_models()
            case "judge":
                values, vectors = node.evaluate_models(arrays["clients"], received)
        return pack(action, {"node": node.index, **values}, **vectors), offer

    def call_nodes(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        """Call a method on each node of this host that is a key of `arguments`. Return the results by node."""
        mine = ((index, node) for index, node in self.nodes.items() if index in arguments)
        return {index: call_node_method(node, method, arguments[index]) for index, node in mine}
