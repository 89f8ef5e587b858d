"""Call a user's function with fedsim's arguments and the scenario's options."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping, Sequence
from typing import Any
from zlib import crc32

from fedsim.plugins.errors import PluginError, running_user_code
from fedsim.plugins.extension_point import ExtensionPoint, build_invalid_plugin_error, read_plugin_options
from fedsim.plugins.reference import PluginRef


class PluginFunction:
    """A function whose first parameters take the `required` arguments, under any names.

    It gets an `optional` argument only if it has a parameter of that name. Its other parameters are its `options`.
    The name `foreign` among its first parameters shows that it was written for another extension point.
    """

    def __init__(
        self,
        extension_point: ExtensionPoint,
        plugin_ref: PluginRef,
        required: Sequence[str],
        optional: Sequence[str],
        *,
        foreign: str,
    ) -> None:
        if not inspect.isfunction(plugin_ref.target):
            raise build_invalid_plugin_error(extension_point, plugin_ref)
        signature = inspect.signature(plugin_ref.target)
        names = [one.name for one in signature.parameters.values() if one.kind <= one.POSITIONAL_OR_KEYWORD]
        names = names[: len(required)]
        is_misplaced = any(name in (*required, *optional) and name != required[k] for k, name in enumerate(names))
        if len(names) < len(required) or is_misplaced or foreign in names:
            text = f"takes {signature}, but fedsim calls it with ({', '.join(required)})"
            raise build_invalid_plugin_error(extension_point, plugin_ref, text)
        self.options, self._supplied = read_plugin_options(extension_point, plugin_ref, without=(*names, *optional))
        self._plugin_ref = plugin_ref
        self._purpose = crc32(extension_point.group.encode())

    def call(self, options: Mapping[str, Any], key: Sequence[int], *required: Any, **optional: Any) -> Any:
        """Call the function. `key` seeds the global random generators."""
        keywords = {name: value for name, value in optional.items() if name in self._supplied}
        with running_user_code(str(self._plugin_ref.text), self._purpose, *key):
            result = self._plugin_ref.target(*required, **keywords, **options)
            # A generator runs the user's code only when it is read.
            return list(result) if isinstance(result, Iterator) else result

    def build_error(self, text: str) -> PluginError:
        return PluginError(f"{self._plugin_ref.text}: {self._plugin_ref.location}: {text}")
