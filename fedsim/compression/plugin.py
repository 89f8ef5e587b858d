"""Load a custom codec: a user's frozen dataclass derived from `Codec`."""

from __future__ import annotations

from functools import wraps

import numpy as np

from fedsim.core.codec import Codec, Row
from fedsim.plugins.errors import PluginError, guarded
from fedsim.plugins.extension_point import ExtensionPoint, derived, made
from fedsim.plugins.reference import PluginRef

CALLED = ("nbytes", "whole", "variance", "contraction", "problems", "fits")
"""The methods besides `code` that a run calls. An error in one is reported with the user's file and line."""


def config(extension_point: ExtensionPoint, plugin_ref: PluginRef) -> type:
    """Validate a user's codec class and return its config class for `uplink:`."""
    cls = derived(extension_point, plugin_ref, Codec, "a codec has code and nbytes")
    code = guarded(cls.code, str(plugin_ref.text))

    @wraps(cls.code)
    def coding(self: Codec, vector: Row, chance: np.random.Generator) -> Row:
        read: Row = code(self, vector, chance)
        if np.shape(read) != np.shape(vector):
            text = f"code gave shape {np.shape(read)}, expected {np.shape(vector)}"
            raise PluginError(f"{plugin_ref.text}: {plugin_ref.place}: {text}")
        return read

    return made(extension_point, plugin_ref, "codec", cls, methods={"code": coding}, guard=CALLED)


EXTENSION_POINT = ExtensionPoint(
    "fedsim.codecs",
    "a codec: a frozen dataclass derived from fedsim.compression.Codec, with code and nbytes",
    config,
)
