"""Every part of Flower that fedsim uses although Flower does not export it, with the reason.

- Flower's public classes raise, return or take `AppExitException`, `ClientAppCallable`, `ErrorCode`, `Mod`, `Run` and
  `SType`.
- fedsim stands in for Flower's runtime, which loads apps, validates messages, and names their sender (`TaskIdentity`).
- A client's state goes into checkpoints in Flower's own format, `ProtoRecordDict`.
- A legacy ClientApp understands only the records of `recorddict_compat`.
- fedsim recognizes Flower's privacy wrappers, and its clients clip as their mods do.

A release of Flower may move them, which is why `pyproject.toml` bounds its version. `tests/core/test_private_parts.py`
and the tests of the Flower engine use each with the real library.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from flwr.app import Message
from flwr.app.exception import AppExitException
from flwr.clientapp import ClientApp
from flwr.clientapp.typing import ClientAppCallable, Mod
from flwr.common.constant import ErrorCode, SType
from flwr.common.serde import recorddict_from_proto, recorddict_to_proto
from flwr.compat.common.recorddict_compat import (
    evaluateins_to_recorddict,
    fitins_to_recorddict,
    recorddict_to_evaluateres,
    recorddict_to_fitres,
)
from flwr.proto.recorddict_pb2 import RecordDict as ProtoRecordDict
from flwr.server.utils.validator import validate_message
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy.dp_adaptive_clipping import DifferentialPrivacyAdaptiveBase
from flwr.serverapp.strategy.dp_fixed_clipping import DifferentialPrivacyFixedClippingBase
from flwr.supercore import telemetry
from flwr.supercore.differential_privacy import KEY_CLIPPING_NORM, KEY_NORM_BIT, compute_adaptive_clip_model_update
from flwr.supercore.object_ref import load_app
from flwr.supercore.run import Run
from flwr.supercore.task_identity import TaskIdentity


def set_message_id(message: Message, message_id: str) -> None:
    """Set a message's ID. It has no setter, and Flower's own IDs would differ between runs."""
    message.metadata.__dict__["_message_id"] = message_id


def is_legacy_client_app(app: ClientApp) -> bool:
    """Return whether an app is a `ClientApp(client_fn)`. Flower tells the two kinds apart in the same way."""
    return app._call is not None


def is_legacy_server_app(app: ServerApp) -> bool:
    """Return whether an app lacks a function with `@app.main()`."""
    return app._main is None


@contextmanager
def restoring_task_identity() -> Iterator[None]:
    """Restore `TaskIdentity` after the block. Its public attributes cannot be read while they are unset."""
    identity = TaskIdentity._task_id, TaskIdentity._run_id, TaskIdentity._node_id
    try:
        yield
    finally:
        TaskIdentity._task_id, TaskIdentity._run_id, TaskIdentity._node_id = identity


@contextmanager
def having_task_identity() -> Iterator[None]:
    """Let a block create messages where Flower's runtime has set no identity, as in `start_server`."""
    if vars(TaskIdentity)["_run_id"] is not None:
        yield
        return
    with restoring_task_identity():
        TaskIdentity.task_id = TaskIdentity.run_id = TaskIdentity.node_id = 1
        yield


def reload_telemetry_setting() -> None:
    """Apply FLWR_TELEMETRY_ENABLED, which Flower has not seen if it was imported before fedsim."""
    telemetry.FLWR_TELEMETRY_ENABLED = os.environ.get("FLWR_TELEMETRY_ENABLED", "0")


def get_project_config(folder: Path) -> dict[str, Any]:
    """Read and validate an app's pyproject.toml as `flwr run` does."""
    from flwr.common import config  # This loads Flower's command line.

    return config.get_project_config(folder)


def flatten_dict(nested: dict[str, Any]) -> dict[str, Any]:
    """Give an app's nested settings the dotted keys of `Context.run_config`."""
    from flwr.common import config

    return config.flatten_dict(nested)


def import_link_state_rules() -> Any:
    """Return the module with which a SuperLink expires messages and answers for them. It loads SQLAlchemy."""
    from flwr.server.superlink.linkstate import utils

    return utils
