"""A rule in a ServerApp whose clients are not known in advance.

The server samples among the connected nodes, and learns who they are from their replies. A client *arrives* with its
first valid update, and gets the next number. N is the number of clients that have arrived.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping
from hashlib import sha256
from typing import Any

import numpy as np
import numpy.typing as npt
from flwr.app import ArrayRecord, Message

from fedsim.core import Failure, ScenarioError, rng
from fedsim.core.contracts import Ids
from fedsim.core.state_serialization import Arrays
from fedsim.flower.deployment import ClientFiles, Deployment
from fedsim.flower.replies import CLIENT_ID_KEY, ClientUpdate
from fedsim.flower.roster import Roster
from fedsim.flower.sampling import Sampler
from fedsim.flower.server_app_strategy import ServerAppStrategy
from fedsim.flower.updates import StoredUpdates
from fedsim.flower.wrappers import NoiseWrapper
from fedsim.participation.simulator import pack_cohort_bits

LARGEST_LIVE_SCHEDULE = 1 << 20
"""A schedule of more rounds x clients is written only when the server starts and stops."""


class OpenDeployment(Deployment):
    """It saves the cohorts as lists, because rows of bits would grow with the fleet."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.identities: list[str] = []
        self._members = np.zeros(0, np.int32)
        self._ends = np.zeros(0, np.int64)
        self._encoded = bytearray()
        self._num_encoded = 0

    @property
    def rounds(self) -> int:
        return len(self._ends)

    def read_identities(self) -> list[str]:
        """Return those of the saved clients."""
        encoded = self.read_saved("#identities")
        return [] if encoded is None else list(json.loads(b"[" + encoded.tobytes()[1:] + b"]"))

    def _pack_clients(self, cohort: Ids, roster: Roster, sampler: Sampler) -> Arrays:
        self._encoded += "".join(f",{json.dumps(name)}" for name in self.identities[self._num_encoded :]).encode()
        self._num_encoded = len(self.identities)
        members = np.append(self._members, cohort.astype(np.int32))
        identities = np.frombuffer(bytes(self._encoded), np.uint8)
        return {"#identities": identities, "#members": members, "#ends": np.append(self._ends, len(members))}

    def _restore_clients(self, arrays: Arrays, roster: Roster, sampler: Sampler) -> None:
        self._keep_cohorts(arrays)

    def _keep_cohorts(self, arrays: Arrays) -> None:
        self._members = arrays["#members"]
        self._ends = arrays["#ends"]

    def _list_owners(self, stored: ClientFiles) -> list[int]:
        assert isinstance(stored, StoredUpdates)
        return sorted(stored.rows)

    def _pack_cohorts(self) -> npt.NDArray[np.uint8]:
        count = self._count_saved_clients()
        matrix = np.zeros((self.rounds, (count + 7) // 8), np.uint8)
        for row, cohort in zip(matrix, np.split(self._members, self._ends[:-1]), strict=False):
            row[:] = pack_cohort_bits(cohort.astype(np.int64), count)
        return matrix

    def _count_saved_clients(self) -> int:
        return int(self._members.max(initial=-1)) + 1

    def _describe_schedule(self, roster: Roster) -> dict[str, Any]:
        count = self._count_saved_clients()
        matrix = self._pack_cohorts()
        firsts = np.unique(self._members, return_index=True)[1]
        return {
            "matrix": matrix,
            "clients": count,
            "hash": sha256(matrix.tobytes()).hexdigest(),
            "weights": self.population.weights[:count],
            "identities": self.identities[:count],
            "arrivals": self._ends.searchsorted(firsts, "right") + 1,
        }

    def _is_schedule_cheap(self) -> bool:
        return self.rounds * self.population.num_clients <= LARGEST_LIVE_SCHEDULE


class OpenFleetStrategy(ServerAppStrategy):
    """What `fedsim.flower.strategy` returns without `num_clients`."""

    _deployment_type: type[Deployment] = OpenDeployment

    def _initialize(self, arrays: ArrayRecord) -> ArrayRecord:
        self._owners: list[str] = []
        self._places: dict[str, int] = {}
        self.state = None
        self._set_sizes(np.zeros(0, np.int64))
        return super()._initialize(arrays)

    def _prepare_folder(self, deployment: Deployment) -> None:
        assert isinstance(deployment, OpenDeployment)
        deployment.identities = self._owners = deployment.read_identities()
        self._places = {name: place for place, name in enumerate(self._owners)}
        super()._prepare_folder(deployment)

    def _check_noise(self, noise: NoiseWrapper, round: int) -> None:
        raise ScenarioError(f"num_clients: is needed to check the noise of {noise.name}; give the size of the fleet")

    def _invite(self, nodes: Collection[int]) -> list[Message]:
        exchange = self._exchange
        self._reported: dict[int, str] = {}
        chosen = np.sort(np.fromiter(nodes, np.uint64, len(nodes)))
        if (count := self._sampler.count_places(len(chosen))) < len(chosen):
            generator = rng.create_generator(self.population.seed, "participation.select", exchange.round)
            chosen = np.sort(generator.choice(chosen, count, replace=False))
        exchange.sampled = set(chosen.tolist())
        exchange.is_settled = True
        return self._ask_remaining_nodes()

    def _ask_remaining_nodes(self) -> list[Message]:
        exchange = self._exchange
        waiting = exchange.sampled - exchange.problems.keys() - exchange.updates.keys()
        return [exchange.ask(node, exchange.content, ()) for node in sorted(waiting)]

    def _note_answer(self, node: int, identity: tuple[str, str] | None) -> None:
        if identity is not None:
            self._reported[node] = identity[1]

    def _match_clients(self) -> tuple[Mapping[int, ClientUpdate], Iterable[Failure]]:
        exchange = self._exchange
        senders: dict[str, int] = {}
        for node in sorted(exchange.updates):
            identity = self._reported.get(node, f"node {node}")
            if senders.setdefault(identity, node) != node:
                self._warn(f"the nodes {senders[identity]} and {node} are both {identity!r}; only the first counts")
        if exchange.updates.keys() - self._reported.keys() and self._is_first_warning("anonymous"):
            self._warn(f"a node that restarts counts as a new client, unless its replies have a `{CLIENT_ID_KEY}`")
        # Client 9 comes before client 10.
        for identity in sorted(senders.keys() - self._places.keys(), key=lambda name: (len(name), name)):
            self._places[identity] = len(self._owners)
            self._owners.append(identity)
        for node, problem in exchange.problems.items():
            self._warn(f"node {node} is skipped in round {exchange.round}: {problem}", "absent")
        updates = {self._places[identity]: exchange.updates[node] for identity, node in senders.items()}
        return dict(sorted(updates.items())), [Failure(-1, "raised", problem) for problem in exchange.problems.values()]
