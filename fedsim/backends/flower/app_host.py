"""Run a Flower app's ClientApp: one message at a time, on copied data, with seeded random generators.

The same class is used in this process and in Ray actors, so an app gives the same results in both.
"""

from __future__ import annotations

import copy
import logging
import sys
import traceback
from io import TextIOBase
from pathlib import Path
from typing import Any

from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Error, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from fedsim.backends.flower.app_folder import FlowerApp, import_app_component
from fedsim.clients import reproducible_numerics
from fedsim.clients.custom.random_generators import seed_generators
from fedsim.core import ScenarioError
from fedsim.flower_private import ErrorCode, TaskIdentity

# Flower's run id and the server's node id.
RUN_ID = 1
SERVER_ID = 1

CapturedOutput = list[tuple[str, str]]
"""Captured output in order, as (`stdout` or `stderr`, text)."""


class ClientAppRunner:
    """Loads a Flower app's ClientApp and runs it on the messages for any of the app's simulated nodes."""

    def __init__(self, app: FlowerApp, seed: int) -> None:
        reproducible_numerics.set_reproducible_numerics()
        set_flower_task_identity()
        self.seed = seed
        self.folder = app.folder
        self.app: ClientApp = import_app_component(app, "clientapp")

    def handle(self, message: Message, context: Context, key: tuple[int, ...]) -> tuple[Message, Context | None]:
        """Run the Flower ClientApp on one message. Return its reply and the node's updated Flower `Context`.

        If the app raises an exception, return an error reply and None, so that the node keeps its old context, as in
        Flower. The argument `key` determines the seed of the app's random number generators.
        """
        new_context = Context(
            **{**vars(context), "state": copy_message_records(context.state), "run_config": dict(context.run_config)}
        )
        seed_generators(self.seed, *key)
        try:
            reply: Any = self.app(message, new_context)
        except SystemExit as end:  # not a subclass of Exception, and would otherwise end the host
            return self._build_error_reply(message, f"the ClientApp called sys.exit({end.code!r})", end), None
        except Exception as error:  # user code can raise anything
            return self._build_error_reply(message, "", error), None
        if not isinstance(reply, Message):
            return self._build_error_reply(
                message, f"the ClientApp returned a {type(reply).__name__}, not a Message"
            ), None
        return copy_message(reply), new_context

    def _build_error_reply(self, message: Message, text: str, error: BaseException | None = None) -> Message:
        """Return the Flower error reply for a ClientApp's exception. Its traceback starts in the app's own code."""
        if error is not None:
            frames = traceback.extract_tb(error.__traceback__)
            app_frames = [k for k, frame in enumerate(frames) if Path(frame.filename).is_relative_to(self.folder)]
            stack = "".join(traceback.StackSummary.from_list(frames[app_frames[0] if app_frames else 0 :]).format())
            last = text or "".join(traceback.format_exception_only(error)).strip()
            text = f"Traceback (most recent call last):\n{stack}{last}"
        return Message(Error(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, text), reply_to=message)


class RayClientAppRunner:
    """Runs a Flower ClientApp in a Ray actor, and returns the app's printed and logged output with each reply."""

    def __init__(self, app: FlowerApp, seed: int) -> None:
        self._output: CapturedOutput = []
        sys.stdout = _OutputCapturingStream("stdout", self._output)
        sys.stderr = _OutputCapturingStream("stderr", self._output)
        for handler in logging.getLogger("flwr").handlers:
            if isinstance(handler, logging.StreamHandler):  # a handler keeps the stream that it was created with
                handler.setStream(sys.stdout)
        self._problem: ScenarioError | None = None
        try:
            self._host = ClientAppRunner(app, seed)
        # Reported by `report_startup`. Raising here would kill the actor and lose its output.
        except ScenarioError as problem:
            self._problem = problem

    def report_startup(self) -> tuple[str | None, CapturedOutput]:
        """Report whether this Ray actor could load the ClientApp: return (error message or None, captured output)."""
        return None if self._problem is None else str(self._problem), self._read_captured_output()

    def handle(
        self, message: Message, context: Context, key: tuple[int, ...]
    ) -> tuple[Message, Context | None, CapturedOutput]:
        """Run the ClientApp on one message, and return the result together with the captured output."""
        return *self._host.handle(message, context, key), self._read_captured_output()

    def _read_captured_output(self) -> CapturedOutput:
        output = list(self._output)
        self._output.clear()
        return output


class _OutputCapturingStream(TextIOBase):
    """A replacement for stdout or stderr that collects a ClientApp's output, to be printed by the main process."""

    encoding = "utf-8"

    def __init__(self, name: str, output: CapturedOutput) -> None:
        self.stream = name
        self.output = output

    def writable(self) -> bool:
        return True

    def write(self, text: str, /) -> int:
        self.output.append((self.stream, text))
        return len(text)


def set_flower_task_identity() -> None:
    """Set Flower's task identity for this process. Flower cannot create a Message without one."""
    TaskIdentity.task_id = 1
    TaskIdentity.run_id = RUN_ID
    TaskIdentity.node_id = SERVER_ID


def copy_message_records(content: RecordDict) -> RecordDict:
    """Copy the records of a Flower message, so that changes by the receiver do not affect the sender.

    >>> sent = RecordDict({"config": ConfigRecord({"lr": 1.0, "steps": [1, 2]})})
    >>> got = copy_message_records(sent)
    >>> got["config"]["lr"] *= 0.5
    >>> got["config"]["steps"].append(3)
    >>> sent["config"]
    {'lr': 1.0, 'steps': [1, 2]}
    """
    records: dict[str, ArrayRecord | MetricRecord | ConfigRecord] = {}
    for name, record in content.items():
        if isinstance(record, ArrayRecord):
            # `data` is immutable bytes, so it can be shared.
            arrays = {
                key: Array(array.dtype, tuple(array.shape), array.stype, array.data) for key, array in record.items()
            }
            records[name] = ArrayRecord(arrays)
        else:
            values: Any = {key: list(value) if isinstance(value, list) else value for key, value in record.items()}
            records[name] = type(record)(values)
    return RecordDict(records)


def copy_message(message: Message) -> Message:
    """Return a copy of a message that shares no mutable data with the original."""
    metadata = copy.copy(message.metadata)
    delivered = metadata.delivered_at
    # Flower builds received messages with `metadata=`, although its type signatures omit that argument.
    if message.has_error():
        copied = Message(error=copy.copy(message.error), metadata=metadata)  # type: ignore[call-overload]
    else:
        copied = Message(content=copy_message_records(message.content), metadata=metadata)  # type: ignore[call-overload]
    copied.metadata.delivered_at = delivered
    result: Message = copied
    return result
