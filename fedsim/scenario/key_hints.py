"""The names that other frameworks use for fedsim's keys. They are too different for a spelling suggestion."""

from __future__ import annotations

from collections.abc import Collection, Container, Mapping

from fedsim.plugins.typo_suggestions import did_you_mean
from fedsim.scenario.config_types import map_option_names_to_dotted_keys

_USUAL_NAMES = {
    "learning_rate": ("lr", "server_lr"),
    "step_size": ("lr", "server_lr"),
    "eta": ("lr", "server_lr"),
    "client_lr": ("lr",),
    "local_lr": ("lr",),
    "global_lr": ("server_lr",),
    "server_learning_rate": ("server_lr",),
    "mu": ("proximal_mu",),
    "wd": ("weight_decay",),
    "algorithm": ("strategy",),
    "aggregator": ("strategy",),
    "availability": ("participation", "process"),
    "repeats": ("seeds",),
}
_NAMES_WITHIN_A_SECTION = {
    "target": "label",
    "file": "path",
    "path": "file",
    # PyTorch's schedules and losses.
    "step_size": "every",
    "gamma": "factor",
    "t_max": "rounds",
    "total_iters": "rounds",
    "eta_min": "min",
    "min_lr": "min",
    "weight": "class_weights",
    "weights": "class_weights",
}
"""These names are keys of other sections, so they count as synonyms only where the right key is allowed."""


def suggest_synonym(name: str, known: Container[str], elsewhere: Mapping[str, str]) -> str:
    """Return a hint at the key that `name` stands for: one of `known`, or else a dotted key from `elsewhere`.

    >>> suggest_synonym("learning_rate", ["rounds"], {"lr": "client.lr"})
    "; did you mean 'client.lr'?"
    """
    if (meant := _NAMES_WITHIN_A_SECTION.get(name.lower())) and meant in known:
        return f"; did you mean {meant!r}?"
    synonyms = _USUAL_NAMES.get(name.lower().replace("-", "_"), ())
    keys = [key for key in synonyms if key in known] or [elsewhere[key] for key in synonyms if key in elsewhere]
    return f"; did you mean {keys[0]!r}?" if keys else ""


def suggest_scenario_key(name: str, known: Collection[str], root: type) -> str:
    """Return a hint for a key that a study changes. It may be misspelled, or lack its section."""
    # A typo can give another section's key of one word, but hardly one of several words.
    if "_" in name and (path := map_option_names_to_dotted_keys(root).get(name)):
        return f"; did you mean {path!r}?"
    return did_you_mean(name, known)
