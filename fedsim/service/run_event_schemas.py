"""Pydantic models that validate the events sent to POST /api/events before they reach the database."""

from __future__ import annotations

import base64
import binascii
import math
from typing import Annotated, Any, Literal

from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    FailFast,
    Field,
    PlainSerializer,
    RootModel,
    WithJsonSchema,
    model_validator,
)

from fedsim.metrics.event_json import event_from_dict
from fedsim.metrics.events import Event
from fedsim.service.json_limits import MAX_EVENTS

MAX_TIMESTAMP_S = 253_370_764_800
"""The start of the year 9999, the last year that date libraries support."""
MAX_ARRAY_ELEMENTS = 2**40
"""The maximum product of an array's nonzero dimensions. NumPy overflows on huge shapes even if the array is empty."""

RunId = Annotated[str, Field(pattern=r"^[A-Za-z0-9_-]{1,64}$", description="Usually 16 hexadecimal digits")]
Round = Annotated[int, Field(ge=0, le=10**9)]
Count = Annotated[int, Field(ge=0, le=2**53)]
Seconds = Annotated[float, Field(allow_inf_nan=False, ge=0, le=MAX_TIMESTAMP_S, description="Unix time")]
ShortText = Annotated[str, Field(max_length=64)]
LongText = Annotated[str, Field(max_length=10_000)]
MAX_NAME_LENGTH = 600
"""The maximum length of a metric name. It is part of an index key, which PostgreSQL limits to 2,704 bytes."""
MetricName = Annotated[str, Field(pattern=r"^[a-z][a-z0-9_]*(\.[^\x00-\x1f\x7f]+)?$", max_length=MAX_NAME_LENGTH)]
VectorName = Annotated[str, Field(pattern=r"^[^\x00-\x1f\x7f]+$", max_length=MAX_NAME_LENGTH)]

MAX_SUMMARY_DEPTH = 20
"""The maximum nesting depth of a summary."""

_NOT_FINITE = {"nan": math.nan, "inf": math.inf, "-inf": -math.inf}


def _parse_nan_or_infinity(value: Any) -> Any:
    return _NOT_FINITE.get(value, value) if isinstance(value, str) else value


Number = Annotated[
    float,
    Field(strict=True),
    BeforeValidator(_parse_nan_or_infinity),
    PlainSerializer(lambda value: value if math.isfinite(value) else str(value)),
    WithJsonSchema({"anyOf": [{"type": "number"}, {"enum": list(_NOT_FINITE)}]}),
]
"""A float. Non-finite values are sent as strings, because JSON cannot represent them."""

Values = Annotated[dict[MetricName, Number], Field(max_length=2_000)]


class _StrictRequestSchema(BaseModel):
    model_config = ConfigDict(extra="forbid")


class EncodedArray(_StrictRequestSchema):
    """A NumPy array in a request: its dtype, its shape, and its little-endian bytes in C order, encoded in base64."""

    dtype: Literal["<i8", "<i4", "<i2", "|i1", "<u8", "<u4", "<u2", "|u1", "<f8", "<f4", "|b1"]
    shape: Annotated[list[Count], Field(max_length=3)]
    data: str

    @model_validator(mode="after")
    def _check_array_size(self) -> EncodedArray:
        if math.prod(max(1, length) for length in self.shape) > MAX_ARRAY_ELEMENTS:
            raise ValueError(f"the array's shape {self.shape} is too large; the limit is {MAX_ARRAY_ELEMENTS} elements")
        try:
            content = base64.b64decode(self.data, validate=True)
        except (binascii.Error, ValueError) as error:
            raise ValueError(f"the array's `data` is not valid base64: {error}") from error
        if len(content) != math.prod(self.shape) * int(self.dtype[2:]):
            raise ValueError(
                f"the array's `data` holds {len(content)} bytes, which does not match "
                f"its shape {self.shape} and dtype {self.dtype}"
            )
        return self


Vectors = Annotated[dict[VectorName, EncodedArray], Field(max_length=50)]


class _BaseEventSchema(_StrictRequestSchema):
    run: RunId
    wall_time: Seconds

    def to_event(self) -> Event:
        """Convert an event that was received over HTTP and validated to the event object that the database stores."""
        return event_from_dict(self.model_dump())


class RunStartedEvent(_BaseEventSchema):
    """The event that reports that a run has started or resumed."""

    event: Literal["RunStarted"]
    name: LongText
    strategy: LongText
    seed: Annotated[int, Field(ge=0, lt=2**128)]
    num_clients: Count
    rounds: Count
    scenario: Annotated[str, Field(max_length=32_000_000)] = ""
    scenario_hash: LongText = ""
    schedule_hash: LongText = ""
    versions: Annotated[dict[ShortText, LongText], Field(max_length=100)] = Field(default_factory=dict)
    folder: LongText = ""
    store: LongText = ""


class RoundDoneEvent(_BaseEventSchema):
    """The event that reports the metrics of a finished training round."""

    event: Literal["RoundDone"]
    round: Round
    values: Values
    vectors: Vectors = Field(default_factory=dict)


class EvaluatedEvent(_BaseEventSchema):
    """The event that reports the metrics from evaluating the model after a round."""

    event: Literal["Evaluated"]
    round: Round
    values: Values
    vectors: Vectors = Field(default_factory=dict)


class NoticeEvent(_BaseEventSchema):
    """The event that reports something unexpected in a run, such as a crash or a retry."""

    event: Literal["Notice"]
    round: Round
    kind: LongText
    text: Annotated[str, Field(max_length=1_000_000)]
    client: Count | None = None
    host: Annotated[str, Field(max_length=200)] | None = None
    attempt: Round = 0


class RolledBackEvent(_BaseEventSchema):
    """The event that reports that a run has returned to a checkpoint. The results of later rounds are discarded."""

    event: Literal["RolledBack"]
    round: Round


class RunEndedEvent(_BaseEventSchema):
    """The event that reports the final status and the summary of a run."""

    event: Literal["RunEnded"]
    status: Literal["completed", "stopped", "diverged", "interrupted", "failed"]
    summary: dict[str, Any] = Field(default_factory=dict)

    @model_validator(mode="after")
    def _check_summary_nesting(self) -> RunEndedEvent:
        level: list[Any] = [self.summary]
        for _ in range(MAX_SUMMARY_DEPTH):
            level = [inner for item in level for inner in _list_nested_json_values(item)]
            if not level:
                return self
        raise ValueError(f"the run's summary is nested deeper than {MAX_SUMMARY_DEPTH} levels")


def _list_nested_json_values(value: Any) -> list[Any]:
    if isinstance(value, dict):
        return list(value.values())
    return value if isinstance(value, list) else []


AnyEvent = Annotated[
    RunStartedEvent | RoundDoneEvent | EvaluatedEvent | NoticeEvent | RolledBackEvent | RunEndedEvent,
    Field(discriminator="event"),
]
"""One element of the body of POST /api/events. The key `event` selects the type."""


class EventBatch(RootModel[Annotated[list[AnyEvent], FailFast(), Field(max_length=MAX_EVENTS)]]):
    """The body of POST /api/events: a list of events in order. Validation stops at the first malformed event."""
