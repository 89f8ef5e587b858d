"""What of a scenario is not ours: which references it holds, what of them has no source, which files are copied."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import Any

from fedsim.core.errors import CapacityError, ScenarioError
from fedsim.plugins.errors import failed, place_of_error
from fedsim.plugins.extension_point import Foreign
from fedsim.plugins.object_hash import inside_of
from fedsim.plugins.reference import Thing
from fedsim.scenario.scenario import Scenario
from fedsim.system.memory_limit import allocation_failed, out_of_memory

Objects = tuple[tuple[str, int, str], ...]
"""Of objects without a source: where each stands, which it is, and what it holds."""

_had: dict[str, Objects] = {}
"""Those that the runs of this process had: only they are the same again, and as they were."""


def foreign(scenario: Scenario) -> dict[str, Thing]:
    """Return what the references of a scenario mean, by the dotted keys at which they stand."""
    return {key: config.thing for key, config in _within(scenario, ())}


def classes(scenario: Scenario) -> list[type]:
    """Return the config classes that the references of a scenario became, each once."""
    return list(dict.fromkeys(type(config) for _, config in _within(scenario, ())))


def _within(config: Any, key: tuple[str, ...]) -> Iterator[tuple[str, Foreign]]:
    if isinstance(config, Foreign):
        yield ".".join((*key, config.key)), config
    if is_dataclass(config) and not isinstance(config, type):
        for one in fields(config):
            if not one.metadata.get("internal"):
                yield from _within(getattr(config, one.name), (*key, one.name))
    elif isinstance(config, Mapping):
        for name, value in config.items():
            yield from _within(value, (*key, str(name)))
    elif isinstance(config, list | tuple):
        for number, value in enumerate(config):
            yield from _within(value, (*key, str(number)))


def unhashed(scenario: Scenario) -> tuple[str, ...]:
    """Return the keys at which objects stand that have no source: nobody knows whether they are the same again."""
    return tuple(f"{key}: {thing.name}" for key, thing in foreign(scenario).items() if not thing.hashed)


def objects(scenario: Scenario) -> list[tuple[str, Any]]:
    """Return the objects that nobody can find by their texts, by the dotted keys at which they stand."""
    return [(key, thing.target) for key, thing in foreign(scenario).items() if thing.needed]


def objects_of(scenario: Scenario) -> Objects:
    """Return the objects that no hash of a scenario covers; sinks move no number."""
    things = {key: thing for key, thing in foreign(scenario).items() if not thing.hashed}
    # an id is its object's for good: the config class that the reader made of it holds it
    held = {
        key: (id(one.target), inside_of(one.target)) for key, one in things.items() if key.split(".")[0] != "metrics"
    }
    return tuple((key, *which) for key, which in held.items())


def keep(run: str, scenario: Scenario) -> None:
    """Note what a run that begins has."""
    _had[run] = objects_of(scenario)


def same_objects(run: object, scenario: Scenario) -> bool:
    """Return whether a run had the objects that a scenario has; of another process's runs nobody knows."""
    now = objects_of(scenario)
    return not now or (now == _had.get(str(run)) and all(inside for _, _, inside in now))


def code(scenario: Scenario) -> dict[str, Path]:
    """Return the Python files of a scenario's references by where their copies stand in the run's folder.

    Files of one name from two folders stand apart, under the keys that name them.
    """
    found: dict[str, Path] = {}
    for key, thing in foreign(scenario).items():
        for role, path in thing.files.items():
            if path.suffix != ".py":
                continue
            place = role.partition(":")[0]
            if found.get(place, path) != path:
                place = f"{key}/{place}"
            found[place] = path
    return found


def refuse_edited(scenario: Scenario) -> None:
    """Raise ScenarioError where a file was edited after it was imported: the code in memory is not what it holds."""
    read = "was edited since the scenario was read; read it again"
    imported = "was edited since Python imported it; start Python again, or reload it and what imports it"
    found: dict[str, None] = {}  # in order, each once
    for key, thing in foreign(scenario).items():
        found |= {f"{key}: {file}: {read}": None for file in (thing.home.others() if thing.home else ())}
        found |= {f"{key}: {file}: {imported}": None for file in thing.edited()}
    if found:
        raise ScenarioError("\n".join(found))


def told_of(strategy: object) -> str:
    """Return the file and line of a rule that is not ours, for a message; nothing for others."""
    return f" after {strategy.thing.text} ({strategy.thing.place})" if isinstance(strategy, Foreign) else ""


def blamed(scenario: Scenario, error: Exception) -> Exception:
    """Return the error to report: a failed allocation, an error at the user's own line, or else `error` itself."""
    if allocation_failed(error):
        too_large = CapacityError(out_of_memory())
        too_large.__cause__ = error
        return too_large
    place, things = place_of_error(error), foreign(scenario)
    if not things or not place:
        return error
    whose = (str(t.text) for t in things.values() if any(place.startswith(f"{file}:") for file in t.files.values()))
    found = failed(next(whose, "foreign code"), error)
    found.__cause__ = error
    return found
