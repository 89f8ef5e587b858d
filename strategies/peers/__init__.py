"""Building blocks of decentralized training: mixing weights and asynchronous messaging."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeGuard

from fedsim.core import PeerRule

if TYPE_CHECKING:
    from fedsim.strategies.gossip import Gossip


def is_gossip(strategy: object) -> TypeGuard[Gossip]:
    """Recognize gossip without importing it. A scenario accepts no other `PeerRule`."""
    return isinstance(strategy, PeerRule)
