"""Load a custom codec: a user's frozen dataclass derived from `Codec`."""

from __future__ import annotations

from functools import wraps

import numpy as np

from fedsim.core.codec import Codec, Row
from fedsim.plugins.errors import PluginError, wrap_user_method
from fedsim.plugins.extension_point import ExtensionPoint, build_plugin_config, check_plugin_subclass
from fedsim.plugins.reference import PluginRef

GUARDED_METHODS = (
    "count_bytes",
    "is_lossless",
    "get_variance_bound",
    "get_contraction_factor",
    "find_problems",
    "find_length_problem",
)
"""The methods of a custom codec, besides `compress`, whose errors are reported with the user's file and line."""


def build_config_class(extension_point: ExtensionPoint, plugin_ref: PluginRef) -> type:
    """Validate a user's codec class and return its config class for `uplink:`."""
    cls = check_plugin_subclass(extension_point, plugin_ref, Codec, "a codec must define compress and count_bytes")
    compress = wrap_user_method(cls.compress, str(plugin_ref.text))

    @wraps(cls.compress)
    def checked_compress(self: Codec, vector: Row, generator: np.random.Generator) -> Row:
        decoded: Row = compress(self, vector, generator)
        if np.shape(decoded) != np.shape(vector):
            text = f"`compress` returned shape {np.shape(decoded)}, expected {np.shape(vector)}"
            raise PluginError(f"{plugin_ref.text}: {plugin_ref.location}: {text}")
        return decoded

    return build_plugin_config(
        extension_point,
        plugin_ref,
        "codec",
        cls,
        methods={"compress": checked_compress},
        wrapped_methods=GUARDED_METHODS,
    )


EXTENSION_POINT = ExtensionPoint(
    "fedsim.codecs",
    "a codec: a frozen dataclass derived from fedsim.compression.Codec, with the methods compress and count_bytes",
    build_config_class,
)
