"""The names that other frameworks use for fedsim's keys. They are too different for a spelling suggestion."""

from __future__ import annotations

from collections.abc import Collection, Container, Mapping, Sequence
from dataclasses import is_dataclass

from fedsim.core import LocalTrainingConfig
from fedsim.plugins.typo_suggestions import did_you_mean
from fedsim.scenario.config_types import ConfigKeySpec, get_config_keys, map_option_names_to_dotted_keys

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
_SERVER_KEYS = {
    **dict.fromkeys(("lr", "learning_rate", "step_size", "eta", "rate"), "server_lr"),
    "schedule": "server_schedule",
    "weight_decay": "server_weight_decay",
}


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


def suggest_server_key(name: str, known: Mapping[str, ConfigKeySpec], path: Sequence[str]) -> str:
    """Return a hint for a key of the server's step that stands at the wrong level, where the client's would mislead."""
    of_rule = _SERVER_KEYS.get(name.removeprefix("server_"))
    if tuple(path[-1:]) == ("server_optimizer",):
        return f"; did you mean {'.'.join((*path[:-1], of_rule))!r}?" if of_rule else ""
    if "server_optimizer" not in known:
        return ""
    default_class: type = type(known["server_optimizer"].default)
    if is_dataclass(default_class) and name in get_config_keys(default_class):
        return f"; did you mean {'.'.join((*path, 'server_optimizer', name))!r}?"
    for_clients = f", or 'client.{name}' for the clients" if name in get_config_keys(LocalTrainingConfig) else ""
    if of_rule and for_clients:
        return f"; did you mean {of_rule!r}{for_clients}?"
    if name in ("momentum", "nesterov"):
        return f"; did you mean 'server_optimizer: {{{name}: ...}}'{for_clients}?"
    return ""


def suggest_scenario_key(name: str, known: Collection[str], root: type) -> str:
    """Return a hint for a key that a study changes. It may be misspelled, or lack its section."""
    # A typo can give another section's key of one word, but hardly one of several words.
    if "_" in name and (path := map_option_names_to_dotted_keys(root).get(name)):
        return f"; did you mean {path!r}?"
    return did_you_mean(name, known)
