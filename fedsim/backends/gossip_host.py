"""Run the clients of one process in decentralized (gossip) training, where clients exchange models without a server.

A round has several phases. In each phase, a host (worker process) reads the models that all hosts published in the
previous phase. It then sends its replies to the main process, and publishes its own models directly to the other hosts.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import fields
from time import perf_counter
from typing import Any

import numpy as np
from flwr.app import RecordDict

from fedsim.backends import flower_record_pickling
from fedsim.backends.flower_records import decode_node_command, encode_node_command
from fedsim.backends.host import HostSettings, PublishedModels
from fedsim.clients import reproducible_numerics
from fedsim.clients.evaluation import Evaluator
from fedsim.clients.gossip.node import GossipNode
from fedsim.clients.training import Trainer
from fedsim.core import ClientData
from fedsim.strategies.peers.mixing_matrix import SparseMixingMatrix
from fedsim.system.remote_checkpoint_folder import call_node_with_remote_checkpoint


class GossipHost:
    """Runs one process's share of the clients in decentralized (gossip) training.

    It trains each client's model, averages the model with the neighbors' models, and evaluates it.
    """

    def __init__(self, plan: HostSettings, data: ClientData, nodes: Sequence[int]) -> None:
        reproducible_numerics.set_reproducible_numerics(plan.device)
        flower_record_pickling.register_record_picklers()
        peers = plan.gossip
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
            kernel=self.trainer.kernel_choice.kernel,
        )
        limit = plan.work.timeout_s
        self.nodes = {index: GossipNode(index, self.trainer, peers, evaluator, plan.faults, limit) for index in nodes}

    def handle_all(
        self, calls: Sequence[tuple[int, RecordDict]], published: Iterable[PublishedModels] = ()
    ) -> tuple[list[RecordDict], float, PublishedModels]:
        """Run one phase of a gossip round, such as training or averaging, for the clients of this process.

        The server's messages are handled in node order. Return the replies, the seconds taken, and the client models
        that neighbors in other processes need.
        """
        began = perf_counter()
        received = {node: publication for publications in published for node, publication in publications.items()}
        replies, publications = [], {}
        for node, content in sorted(calls, key=lambda call: call[0]):
            reply, publication = self._handle_message(self.nodes[node], content, received)
            replies.append(reply)
            if publication is not None:
                publications[node] = publication
        return replies, perf_counter() - began, publications

    def _handle_message(
        self, node: GossipNode, content: RecordDict, received: PublishedModels
    ) -> tuple[RecordDict, Any]:
        action, request, arrays = decode_node_command(content)
        values: dict[str, Any] = {}
        vectors: Mapping[str, np.ndarray[Any, Any]] = {}
        publication: Any = None
        match action:
            case "train":
                values, clients, publication = node.train(request["round"], arrays["clients"])
                vectors = {"clients": clients}
            case "merge":
                rows = SparseMixingMatrix(**{field.name: arrays[field.name] for field in fields(SparseMixingMatrix)})
                values = node.merge(request["round"], rows, (arrays["kept"], arrays["uses"]), received)
            case "total":
                publication = node.sum_models()
            case "judge":
                values, vectors = node.evaluate_models(arrays["clients"], received)
        return encode_node_command(action, {"node": node.index, **values}, **vectors), publication

    def call_nodes(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        """Call a method on this process's nodes (groups of clients) in decentralized training.

        `arguments` maps each node to the arguments of its call. Nodes without an entry are skipped. Return the results
        by node.
        """
        return {
            i: call_node_with_remote_checkpoint(node, method, arguments[i])
            for i, node in self.nodes.items()
            if i in arguments
        }
