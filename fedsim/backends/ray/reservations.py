"""Reserve the resources of hosts with Ray's placement groups.

Ray grants all bundles of a group or none, moves those of a lost machine, shows the waiting ones to its autoscaler, and
removes a group when its driver ends, however it ends.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, eq=False)
class Reservation:
    """One host's resources, as a bundle of a placement group."""

    group: Any
    index: int
    needs: Mapping[str, float]

    def find_machine(self) -> str | None:
        """Return Ray's id of the machine that holds the resources, or None while Ray looks for one."""
        from ray.util.placement_group import placement_group_table

        table = placement_group_table(self.group)
        return table["bundles_to_node_id"].get(self.index) or None


def reserve_together(needs: Sequence[Mapping[str, float]], avoided: Collection[str] = ()) -> list[Reservation]:
    """Request the resources of some hosts, spread over the machines that are not `avoided`. Do not wait for them."""
    from ray.util.placement_group import placement_group

    if not needs:
        return []
    bundles = [{name: amount for name, amount in need.items() if amount > 0} for need in needs]
    selectors: Any = [{"ray.io/node-id": f"!in({','.join(avoided)})"}] * len(needs) if avoided else None
    group = placement_group(bundles, "SPREAD", bundle_label_selector=selectors)
    return [Reservation(group, index, bundle) for index, bundle in enumerate(bundles)]


def reserve_separately(needs: Sequence[Mapping[str, float]], avoided: Collection[str] = ()) -> list[Reservation]:
    """Request the resources of some hosts, of which Ray may grant any."""
    return [reserve_together([need], avoided)[0] for need in needs]


def release(reservations: Iterable[Reservation]) -> None:
    """Give up these reservations, and those that were made together with them."""
    from ray.exceptions import RayError
    from ray.util.placement_group import remove_placement_group

    # If the cluster is gone, so are its reservations.
    with suppress(RayError, OSError):
        for group in {reservation.group.id: reservation.group for reservation in reservations}.values():
            remove_placement_group(group)
