"""Options that several commands share."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

import typer


class Device(StrEnum):
    """The values of `engine.device`."""

    cpu = "cpu"
    cuda = "cuda"
    auto = "auto"


DeviceOption = Annotated[Device | None, typer.Option(help="The training device; auto uses a GPU if one is available.")]


def collect_overrides(settings: list[str] | None, device: Device | None) -> list[str]:
    """Return the `--set` overrides, followed by `engine.device=...` if `--device` was given.

    >>> collect_overrides(["rounds=5"], Device.cuda)
    ['rounds=5', 'engine.device=cuda']
    """
    return [*(settings or []), *([] if device is None else [f"engine.device={device}"])]
