"""Ray's provider of fake machines, made lighter. Ray's autoscaler imports this module as an external provider."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

from ray._private.node import Node
from ray.autoscaler._private.fake_multi_node.node_provider import FakeMultiNodeProvider


class Provider(FakeMultiNodeProvider):
    """Starts each machine without a log monitor, which polls files and slows a busy computer down."""

    def _create_node_with_resources_and_labels(self, *arguments: Any) -> None:
        with patch.object(Node, "start_log_monitor"):
            create: Any = super()._create_node_with_resources_and_labels
            create(*arguments)
