"""Options such as `client_key`, which releases up to 0.13 took for secrets and masked."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from fedsim.core.secret_options import MASK, TOP, OptionPlace, fill_secret, name_variable, read_secret
from fedsim.scenario.hashing import find_parent_container
from fedsim.scenario.migrations.stored_run import StoredRun
from fedsim.scenario.plain_files import parse_with_bases
from fedsim.scenario.yaml_reader import parse_yaml_text
from fedsim.system.kept_passwords import read_kept_addresses

_NAME = re.compile(r"client[\W_]*keys?$", re.IGNORECASE)


def unmask_client_keys(scenario: dict[str, Any], stored: StoredRun) -> None:
    """Take each value from where that release did: a variable, the kept secrets, or the scenario's file."""
    for path, place in _find_masks(scenario, (), TOP):
        masked = str(place._replace(secret_name="secret").to_address(MASK))
        addresses = [one for one in read_kept_addresses(stored.record["run"]) if one.startswith(masked[: -len(MASK)])]
        if given := os.environ.get(name_variable(masked)):
            addresses.insert(0, fill_secret(masked, given))
        value = read_secret(addresses[0]) if addresses else _read_from_file(stored, path)
        section, name = find_parent_container(scenario, path)
        section[name] = value


def _find_masks(value: Any, path: tuple[str, ...], place: OptionPlace) -> Iterator[tuple[tuple[str, ...], OptionPlace]]:
    if isinstance(value, dict):
        for key, child in value.items():
            yield from _find_masks(child, (*path, key), place.enter(value).step(key))
    elif isinstance(value, list):
        for index, child in enumerate(value):
            yield from _find_masks(child, (*path, str(index)), place.step(index))
    elif value == MASK and not place.secret_name and any(_NAME.search(str(key)) for key in path):
        yield path, place


def _read_from_file(stored: StoredRun, path: tuple[str, ...]) -> Any:
    file = Path(stored.record.get("scenario_file") or "")
    for written in parse_with_bases(file, lambda content: parse_yaml_text(content.decode()), set()):
        with suppress(LookupError, TypeError, ValueError):
            section, name = find_parent_container(written, path)
            return section[name]
    return MASK
