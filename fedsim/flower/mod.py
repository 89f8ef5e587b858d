"""The client mod that tells the server which client a SuperNode is.

Flower runs a mod only for the types of message that the app handles, so the identity travels with training messages.
A new node's first message lists the unsampled identities in its group ID, which leaves its records those of FedAvg.
A SuperNode starts a process for each message, so this module imports nothing but Flower.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import TYPE_CHECKING

from flwr.app import ConfigRecord, Context, Message, MessageType, RecordDict

if TYPE_CHECKING:
    from fedsim.flower_private import ClientAppCallable, Mod

RECORD = "fedsim"
"""A reply's record has `key` and `identity`. It has `skipped` if the client was not sampled."""
PARTITION_KEY = "partition-id"
UNSAMPLED = " unless "
ANYONE = ""
"""Among the unsampled identities, it stands for all."""


def build_group_id(round: int, unsampled: Sequence[str]) -> str:
    """Return the group ID of a training message."""
    return f"{round}{UNSAMPLED}{json.dumps(unsampled)}" if unsampled else str(round)


def _read_unsampled(message: Message) -> object:
    try:
        return json.loads(message.metadata.group_id.partition(UNSAMPLED)[2])
    except ValueError:
        return None


def identity_mod(key: str = PARTITION_KEY) -> Mod:
    """Return a ClientApp mod with which a client keeps its place in `fedsim.flower.strategy` across restarts.

    Parameters
    ----------
    key : the key of the SuperNode's `--node-config` whose value identifies the client.

    Returns
    -------
    The mod. On a node whose config lacks the key, training fails with a ValueError.

    Examples
    --------
    In your ClientApp::

        app = ClientApp(mods=[fedsim.flower.identity_mod()])
    """

    def report_identity(message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        if message.metadata.message_type != MessageType.TRAIN:
            return call_next(message, context)
        if key not in context.node_config:
            raise ValueError(f"the node's config has no {key}; start the SuperNode with --node-config '{key}=...'")
        identity = str(context.node_config[key])
        record = ConfigRecord({"key": key, "identity": identity})
        unsampled = _read_unsampled(message)
        if isinstance(unsampled, list) and (identity in unsampled or ANYONE in unsampled):
            record["skipped"] = True
            return Message(RecordDict({RECORD: record}), reply_to=message)
        reply = call_next(message, context)
        if reply.has_content():
            reply.content[RECORD] = record
        return reply

    return report_identity
