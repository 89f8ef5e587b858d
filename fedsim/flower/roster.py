"""Decide which client each Flower node is.

A client's *place* is its number, 0 to N - 1, which selects its weight, probability and stored update. A SuperNode gets
a new random ID whenever it starts. With the mod, it reports an *identity*, which owns a place for good. The place of an
*anonymous* node is a guess.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from fedsim.flower.mod import PARTITION_KEY
from fedsim.flower.replies import CLIENT_ID_KEY

USE_MOD = f"put a `{CLIENT_ID_KEY}` into each reply, or add fedsim.flower.identity_mod() to the ClientApp's mods"


@dataclass
class _Node:
    """What is known about a node ID. Times count the calls of `Roster.connect`, and 0 means never."""

    joined: int
    connected: int = 0
    answered: int = 0
    missed: int = 0
    place: int | None = None
    identity: str | None = None
    is_spare: bool = False
    """Whether another node with the same identity is preferred."""
    is_reported: bool = False


class Roster:
    """The places of the nodes. `identities` lists the owner of each place, if the user knows them."""

    def __init__(self, num_clients: int, identities: Sequence[str] | None, warn: Callable[[str], None]) -> None:
        self.owners: list[str | None] = [None] * num_clients if identities is None else list(identities)
        self.has_unlisted_names = False
        self._warn = warn
        self._nodes: dict[int, _Node] = {}
        self._live: dict[int, _Node] = {}
        self._time = 0
        self.has_mod = False

    def to_json(self) -> dict[str, Any]:
        """Return what `restore` needs."""
        nodes = [[id, asdict(node)] for id, node in self._nodes.items()]
        return {"owners": self.owners, "nodes": nodes, "time": self._time, "has_mod": self.has_mod}

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Continue from the result of `to_json`."""
        self.owners = saved["owners"]
        self._nodes = {id: _Node(**fields) for id, fields in saved["nodes"]}
        self._time = saved["time"]
        self.has_mod = saved["has_mod"]

    def connect(self, ids: Iterable[int]) -> None:
        """Begin a round with these nodes."""
        self._time += 1
        self._live = {id: self._nodes.setdefault(id, _Node(self._time)) for id in sorted(ids)}
        for node in self._live.values():
            node.connected = self._time

    def get_place(self, id: int) -> int | None:
        """Return a node's place, if it has one."""
        return self._nodes[id].place

    def is_spare(self, id: int) -> bool:
        """Return whether another node stands for this node's client."""
        return id in self._nodes and self._nodes[id].is_spare

    def is_stranger(self, id: int) -> bool:
        """Return whether a node may still report an identity."""
        return self._nodes[id].identity is None and not self._nodes[id].answered

    def list_connected(self) -> list[int]:
        """Return the clients that have a live node."""
        return list(self._group_by_place(self._live))

    def list_strangers(self) -> list[int]:
        """Return the live nodes that may still report an identity."""
        return list(filter(self.is_stranger, self._live))

    def list_unsampled(self, sampled: Collection[int]) -> list[str]:
        """Return the identities that need not train."""
        return [owner or str(place) for place, owner in enumerate(self.owners) if place not in sampled]

    def list_recipients(self, sampled: Collection[int]) -> list[int]:
        """Return the nodes of the sampled clients, and the strangers that may be one of them."""
        recipients = []
        for place, ids in self._group_by_place(self._live).items():
            if place in sampled:
                recipients += [id for id in ids if not self.is_spare(id)] or ids
        return recipients + self.list_strangers() if self.has_mod else recipients

    def identify(self, id: int, key: str, identity: str) -> None:
        """Give a node the place of its identity, and displace an anonymous node from there."""
        node = self._nodes[id]
        if node.identity == identity:
            return
        # Only the mod can answer without training.
        if not self.has_mod and key != CLIENT_ID_KEY:
            self.has_mod = True
            for stranger in filter(self.is_stranger, self._nodes):
                self._nodes[stranger].place = None
        node.identity = identity
        node.place = self._find_place_of_identity(key, identity)
        if node.place is None:
            self._warn(
                f"node {id} gets no place and is ignored: its {key} {identity!r} is none of the {len(self.owners)} "
                "clients; correct its --node-config, or num_clients and identities"
            )
            return
        self.owners[node.place] = identity
        for other_id, other in self._nodes.items():
            if other.place == node.place and other.identity is None:
                other.place = None
                other.is_reported = False
                if other.answered:
                    self._warn(f"node {other_id} loses the place of client {node.place} to node {id}; {USE_MOD}")

    def _find_place_of_identity(self, key: str, identity: str) -> int | None:
        if identity in self.owners:
            return self.owners.index(identity)
        unowned = {str(place): place for place, owner in enumerate(self.owners) if owner is None}
        if identity in unowned or (key == PARTITION_KEY and identity.lstrip("-").isdecimal()):
            return unowned.get(identity)
        self.has_unlisted_names = True
        return min(unowned.values(), key=self._list_last_connections().__getitem__, default=None)

    def _list_last_connections(self) -> list[int]:
        times = [0] * len(self.owners)
        for node in self._nodes.values():
            if node.place is not None:
                times[node.place] = max(times[node.place], node.connected)
        return times

    def place_anonymous_nodes(self) -> None:
        """Give each an unused place, or else that of the node that has been disconnected longest."""
        waiting = [
            node
            for node in self._live.values()
            if node.place is None and node.identity is None and (node.answered or not self.has_mod)
        ]
        if not waiting:
            return
        vacant = sorted((time, place) for place, time in enumerate(self._list_last_connections()) if time < self._time)
        holders = self._group_by_place(self._nodes)
        for node, (time, place) in zip(waiting, vacant, strict=False):
            for id in holders.get(place, ()):
                # If it returns, it is a stranger.
                del self._nodes[id]
            node.place = place
            node.joined = self._time
            node.is_reported = time > 0
            if time:
                self._warn(
                    f"a new node takes the place and state of client {place}, whose node {holders[place][0]} "
                    f"is disconnected; it may be a restart or another client; {USE_MOD}"
                )

    def record_answer(self, id: int) -> None:
        """Note that a node's ClientApp has answered without an error."""
        self._nodes[id].answered = self._time

    def end_round(self, asked: Collection[int], delivered: Collection[int]) -> dict[int, int]:
        """Return, by client, the node whose update counts, given the nodes that delivered a valid one."""
        for id in asked:
            if self._nodes[id].answered < self._time:
                self._nodes[id].missed = self._time
        chosen = {}
        for place, ids in self._group_by_place(self._live).items():
            if not any(id in asked for id in ids):
                continue
            senders = [id for id in ids if id in delivered]
            if senders:
                chosen[place] = senders[0]
            # Flower lists a dead node for a while, so only answers tell a duplicate from a restart.
            if len(senders) > 1:
                self._warn(
                    f"the live nodes {' and '.join(map(str, senders))} have the same identity "
                    f"{self.owners[place]!r}; only node {senders[0]} counts; give each SuperNode its own "
                    f"{PARTITION_KEY}, or its own value of the mod's key"
                )
            for id in ids:
                self._nodes[id].is_spare = bool(senders) and id != senders[0]
        self._report_anonymous_nodes()
        return chosen

    def _report_anonymous_nodes(self) -> None:
        last_signs = [
            max(node.joined, node.answered)
            for node in self._nodes.values()
            if node.place is not None and (node.connected < self._time or node.missed > node.answered)
        ]
        first_loss = min(last_signs, default=self._time)
        for id, node in self._live.items():
            if node.identity is not None or node.is_reported or (self.has_mod and not node.answered):
                continue
            if node.place is None:
                node.is_reported = True
                self._warn(
                    f"node {id} gets no place and is ignored until one is free, because num_clients is "
                    f"{len(self.owners)}; if it is a restart, {USE_MOD}"
                )
            elif first_loss < node.joined:
                node.is_reported = True
                self._warn(f"node {id} is the new client {node.place}, but may be a restart of a lost node; {USE_MOD}")

    @staticmethod
    def _group_by_place(nodes: Mapping[int, _Node]) -> dict[int, list[int]]:
        """Return the IDs by ascending place, oldest first."""
        groups = defaultdict(list)
        for id, node in sorted(nodes.items(), key=lambda item: item[1].joined):
            if node.place is not None:
                groups[node.place].append(id)
        return dict(sorted(groups.items()))
