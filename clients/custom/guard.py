"""Around foreign code: the process is afterwards as it was before."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np

from fedsim.plugins.errors import ForeignError
from fedsim.plugins.object_state import behind, differing, lasting


@contextmanager
def unchanged(owner: Any, where: str) -> Iterator[None]:
    """Refuse that the code inside this block changes what others depend on; what can be put back is.

    Watched are the attributes of `owner`, the variables of its file and of those that this one imports, and of the
    process: the working folder, numpy's handling of errors, torch's defaults (dtype, device, gradients, threads,
    determinism).

    Raises
    ------
    ForeignError : something is not as it was.
    """
    before = {name: (get(), put) for name, (get, put) in _process().items()}
    kept = _kept(owner)
    changed: list[str] = []
    try:
        yield
    finally:
        for name, (value, put) in before.items():
            if _process()[name][0]() != value:
                put(value)
                changed.append(name)
    # not reached where the code raised: then that is told, not what it left behind
    changed += differing(kept, _kept(owner))
    if changed:
        raise ForeignError(
            f"{where}: changed {', '.join(changed)}; what lasts goes into the client's state, for in another process "
            "such a change would not be seen"
        )


def _process() -> dict[str, tuple[Callable[[], Any], Callable[[Any], None]]]:
    """Return what is watched of the process by name: how it is read, and how it is put back."""
    import torch

    return {
        "the working folder": (os.getcwd, os.chdir),
        "numpy's error state": (np.geterr, lambda kept: void(np.seterr(**kept))),
        "torch's default dtype": (torch.get_default_dtype, torch.set_default_dtype),
        "torch's default device": (lambda: str(torch.get_default_device()), torch.set_default_device),
        "whether torch keeps gradients": (torch.is_grad_enabled, lambda kept: void(torch.set_grad_enabled(kept))),
        "torch's number of threads": (torch.get_num_threads, torch.set_num_threads),
        "torch's deterministic algorithms": (
            torch.are_deterministic_algorithms_enabled,
            torch.use_deterministic_algorithms,
        ),
    }


def void(_: object) -> None:
    """Return nothing."""


def _kept(owner: Any) -> dict[str, bytes]:
    """Return digests of what `owner` and the files behind it hold, by names as a user would say them."""
    return {f"self.{name}": one for name, one in lasting(_attributes(owner)).items()} | behind(owner)


def _attributes(owner: Any) -> Mapping[str, Any]:
    shared = {name: value for name, value in vars(type(owner)).items() if not name.startswith("__")}
    return shared | getattr(owner, "__dict__", {})
