"""Check that a user's training code does not change state that other clients in the same process would see."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from fedsim.plugins.errors import PluginError
from fedsim.plugins.variable_change_detection import find_changed_variable_names, hash_module_variables, hash_variables


@contextmanager
def forbid_shared_state_changes(owner: Any, where: str) -> Iterator[None]:
    """Raise an error if user code inside this `with` block changes state that is shared between clients.

    The check covers:

    - the attributes of the user's object `owner`, the global variables of its file, and those of the files it imports;
    - the working directory, NumPy's error handling, and PyTorch's default dtype, default device, gradient mode, thread
      count and determinism setting. These are also restored.

    Raises
    ------
    PluginError : the code changed such state. The message starts with `where`, the location of the code.
    """
    before = {name: (get(), set_value) for name, (get, set_value) in _get_global_setting_accessors().items()}
    initial_hashes = _hash_attributes_and_globals(owner)
    changed: list[str] = []
    try:
        yield
    finally:
        for name, (value, set_value) in before.items():
            if _get_global_setting_accessors()[name][0]() != value:
                set_value(value)
                changed.append(name)
    # If the code raised, this line is not reached: its exception is reported instead of the changes.
    changed += find_changed_variable_names(initial_hashes, _hash_attributes_and_globals(owner))
    if changed:
        raise PluginError(
            f"{where}: your code changed {', '.join(changed)}; other processes would not see this change, "
            "so keep persistent values in the client's state instead"
        )


def _get_global_setting_accessors() -> dict[str, tuple[Callable[[], Any], Callable[[Any], object]]]:
    """Return a getter and a setter for each process-wide setting that user code must not change.

    The keys describe the settings for error messages.
    """
    import torch

    return {
        "the working folder": (os.getcwd, os.chdir),
        "numpy's error state": (np.geterr, lambda state: np.seterr(**state)),
        "torch's default dtype": (torch.get_default_dtype, torch.set_default_dtype),
        "torch's default device": (lambda: str(torch.get_default_device()), torch.set_default_device),
        "torch's gradient mode": (torch.is_grad_enabled, torch.set_grad_enabled),
        "torch's number of threads": (torch.get_num_threads, torch.set_num_threads),
        "torch's deterministic algorithms": (
            torch.are_deterministic_algorithms_enabled,
            torch.use_deterministic_algorithms,
        ),
    }


def _hash_attributes_and_globals(owner: Any) -> dict[str, bytes]:
    """Hash the attributes of a user's object and the global variables of its files, so that changes can be detected.

    The keys are the names that error messages show.
    """
    class_attributes = {name: value for name, value in vars(type(owner)).items() if not name.startswith("__")}
    hashes = hash_variables(class_attributes | getattr(owner, "__dict__", {}))
    return {f"self.{name}": digest for name, digest in hashes.items()} | hash_module_variables(owner)
