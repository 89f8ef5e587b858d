"""What a module holds beside its tensors: lists, counters, hooks. All of it can be put back to what it was."""

from __future__ import annotations

import copy
from typing import Any

from torch import nn
from torch.jit import ScriptModule

from fedsim.plugins.object_state import is_data, is_own, lasting

STANDARD = frozenset(vars(nn.Module()))
"""What every module has: `training`, and the tables of its tensors, parts and hooks."""


class Beside:
    """The attributes of a module and its parts, as they are now.

    What a table names stays the same object. Of other attributes, data and objects of a user's classes are kept as
    copies; objects of libraries, as they are.
    """

    def __init__(self, module: nn.Module) -> None:
        # a compiled module keeps its tensors elsewhere
        parts = [part for part in module.modules() if not isinstance(part, ScriptModule)]
        self._same = {id(one): one for one in (*parts, *module.parameters(), *module.buffers())}
        self._kept = [(part, self._copied(vars(part)), self._digests(vars(part))) for part in parts]

    def put_back(self) -> None:
        """Give every part its attributes again; what was added is gone."""
        for part, kept, digests in self._kept:
            now = vars(part)
            for name in now.keys() - kept.keys():
                del now[name]
            same = self._digests(now)
            for name, value in kept.items():
                if name in STANDARD and isinstance(value, dict):
                    now[name].clear()  # the same table, for the handles of hooks refer to it
                    now[name].update(value)
                elif name not in digests:
                    now[name] = value
                elif same.get(name) != digests[name]:
                    now[name] = self._copy(value)

    def _digests(self, attributes: dict[str, Any]) -> dict[str, bytes]:
        """Return digests of what may be changed in place."""
        own = {n: v for n, v in attributes.items() if n not in STANDARD and (is_data(v) or is_own(v))}
        return lasting(own, self._same)

    def _copied(self, attributes: dict[str, Any]) -> dict[str, Any]:
        digests = self._digests(attributes)
        return {
            name: copy.copy(value) if name in STANDARD else self._copy(value) if name in digests else value
            for name, value in attributes.items()
        }

    def _copy(self, value: Any) -> Any:
        try:
            return copy.deepcopy(value, dict(self._same))
        except Exception:  # a tensor in the midst of a graph
            return value
