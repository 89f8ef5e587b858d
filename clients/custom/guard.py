"""Check that user code leaves the global state of the process unchanged."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np

from fedsim.plugins.errors import PluginError
from fedsim.plugins.object_state import find_changed_names, fingerprint_state, hash_module_variables


@contextmanager
def forbid_shared_state_changes(owner: Any, where: str) -> Iterator[None]:
    """Raise an error if the code in this block changes state that other clients depend on.

    The check covers:

    - the attributes of `owner`, the global variables of its file, and those of the files that it imports;
    - the working directory, NumPy's error handling, and PyTorch's default dtype, default device, gradient mode, thread
      count and determinism setting. These are also restored.

    Raises
    ------
    PluginError : something has changed.
    """
    before = {name: (get(), put) for name, (get, put) in _process_settings().items()}
    kept = _hash_state(owner)
    changed: list[str] = []
    try:
        yield
    finally:
        for name, (value, put) in before.items():
            if _process_settings()[name][0]() != value:
                put(value)
                changed.append(name)
    # If the code raised, this line is not reached: its exception is reported instead of the changes.
    changed += find_changed_names(kept, _hash_state(owner))
    if changed:
        raise PluginError(
            f"{where}: changed {', '.join(changed)}; other processes would not see this change, so keep persistent "
            "values in the client's state instead"
        )


def _process_settings() -> dict[str, tuple[Callable[[], Any], Callable[[Any], None]]]:
    """Return a getter and a setter for each process-wide setting that is checked, by name."""
    import torch

    return {
        "the working folder": (os.getcwd, os.chdir),
        "numpy's error state": (np.geterr, lambda kept: _discard_value(np.seterr(**kept))),
        "torch's default dtype": (torch.get_default_dtype, torch.set_default_dtype),
        "torch's default device": (lambda: str(torch.get_default_device()), torch.set_default_device),
        "whether torch keeps gradients": (
            torch.is_grad_enabled,
            lambda kept: _discard_value(torch.set_grad_enabled(kept)),
        ),
        "torch's number of threads": (torch.get_num_threads, torch.set_num_threads),
        "torch's deterministic algorithms": (
            torch.are_deterministic_algorithms_enabled,
            torch.use_deterministic_algorithms,
        ),
    }


def _discard_value(_: object) -> None:
    """Discard a value, so that a lambda returns None."""


def _hash_state(owner: Any) -> dict[str, bytes]:
    """Hash the attributes of `owner` and the global variables of its files. The keys are the names shown in errors."""
    return {
        f"self.{name}": one for name, one in fingerprint_state(_collect_attributes(owner)).items()
    } | hash_module_variables(owner)


def _collect_attributes(owner: Any) -> Mapping[str, Any]:
    shared = {name: value for name, value in vars(type(owner)).items() if not name.startswith("__")}
    return shared | getattr(owner, "__dict__", {})
