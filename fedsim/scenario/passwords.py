"""Find the passwords that a stored scenario lacks: in scenarios that this process loads, and in the original file."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import yaml

from fedsim.core.addresses import (
    find_in_environment,
    hide_address_password,
    is_address,
    is_masked,
    remember_password,
    restore_password,
)
from fedsim.core.run_files import METADATA_FILE, REPLAY_FILE, SCENARIO_FILE
from fedsim.core.secret_options import MASK, TOP, OptionPlace, read_secret
from fedsim.metrics.config import discover_sink_configs
from fedsim.scenario.migrations.stored_run import StoredRun
from fedsim.scenario.plain_files import parse_with_bases
from fedsim.scenario.scenario import STUDY_SECTIONS
from fedsim.scenario.serialization import map_addresses
from fedsim.scenario.tree_walking import get_children, replace_at_path
from fedsim.scenario.validation import ValidationContext
from fedsim.scenario.yaml_tree import ListNode, MappingNode, Node, ScalarNode, yaml_node_to_python_value
from fedsim.system.kept_passwords import read_kept_addresses

_OWN_SECTIONS = STUDY_SECTIONS | {"name", "engine", "checkpoint"}
"""The sections whose addresses a run gives to no code of the user's."""


def exchange_passwords(tree: MappingNode, report: ValidationContext) -> MappingNode:
    """Remember the passwords in a scenario. Return it with the known ones that its stored parts lack.

    A new scenario that takes a mask from a run's folder, and would give it to the user's code, gets a problem.
    """
    found = [*_find_addresses(tree, TOP, ())]
    for _, _, address in found:
        remember_password(address)
    restored: Node = tree
    for path, node, address in found:
        file = node.location.file or ""
        is_from_run = not report.is_stored and is_in_run_folder(file)
        # A new scenario extends the replay file of a deployment.
        if not is_masked(address) or not (report.is_stored or is_from_run or Path(file).name == REPLAY_FILE):
            continue
        whole = restore_password(address)
        if whole != address:
            restored = replace_at_path(restored, path, read_secret(whole) if node.value == MASK else whole)
        elif is_from_run and address in list_missing_plugin_addresses(yaml_node_to_python_value(tree)):
            text = "the run's folder holds only a mask, and this machine has no copy of the secret; give it with --set"
            report.add_problem(node.location, path, text)
    assert isinstance(restored, MappingNode)
    return restored


def _find_addresses(
    node: Node, place: OptionPlace, path: tuple[str, ...]
) -> Iterator[tuple[tuple[str, ...], ScalarNode, str]]:
    if isinstance(node, ScalarNode):
        if address := place.to_address(node.value) or (str(node.value) if is_address(node.value) else None):
            yield path, node, address
        return
    children = get_children(node)
    place = place.enter({name: getattr(child, "value", None) for name, child in children.items()})
    for name, child in children.items():
        yield from _find_addresses(child, place.step(int(name) if isinstance(node, ListNode) else name), (*path, name))


def is_in_run_folder(file: str) -> bool:
    """Return whether a file is the stored scenario of a run."""
    folder, name = os.path.split(file)
    return name == SCENARIO_FILE and os.path.exists(Path(folder, METADATA_FILE))


def remember_passwords(settings: Any) -> None:
    """Remember the passwords of a scenario that this process has not loaded, but received from another."""
    for address in _collect_addresses(settings):
        remember_password(address)


def list_masked_addresses(settings: Any) -> list[str]:
    """Return the addresses without their passwords in a scenario, or in a part of it."""
    return [address for address in _collect_addresses(settings) if is_masked(address)]


def list_missing_plugin_addresses(settings: Mapping[str, Any]) -> list[str]:
    """Return the addresses of a stored scenario that a user's code would get without their passwords."""
    sections = {key: value for key, value in _drop_databases_and_trackers(settings).items() if key not in _OWN_SECTIONS}
    return [
        address for address in dict.fromkeys(list_masked_addresses(sections)) if is_masked(restore_password(address))
    ]


def list_addresses_to_keep(settings: Mapping[str, Any]) -> list[str]:
    """Return the addresses with passwords, except those of databases and trackers, whose libraries find their own."""
    addresses = _collect_addresses(_drop_databases_and_trackers(settings))
    return [address for address in addresses if hide_address_password(address) != address]


def _drop_databases_and_trackers(settings: Mapping[str, Any]) -> dict[str, Any]:
    sinks = (settings.get("metrics") or {}).get("sinks") or ()
    custom = [sink for sink in sinks if _collect_addresses(sink) and sink.get("kind") not in discover_sink_configs()]
    return {**settings, "metrics": {"sinks": custom}}


def find_addresses_in_files(files: Iterable[Path]) -> list[str]:
    """Return the addresses with passwords in scenario files, each followed by those of its base files."""
    seen: set[Path] = set()
    parse = partial(yaml.load, Loader=yaml.BaseLoader)
    addresses = []
    for file in files:
        for settings in parse_with_bases(file, parse, seen):
            with suppress(RecursionError):
                addresses += _collect_addresses(settings)
    return [address for address in addresses if hide_address_password(address) != address]


def choose_first_passwords(addresses: Iterable[str]) -> dict[str, str]:
    """Return each masked address with the first of its passwords."""
    first: dict[str, str] = {}
    for address in addresses:
        first.setdefault(hide_address_password(address), address)
    return first


def read_passwords(masked: Iterable[str], files: Iterable[Path]) -> None:
    """Remember the passwords of these addresses from the first scenario file, or base file, that has them."""
    wanted = {address for address in masked if restore_password(address, reads_environment=False) == address}
    for hidden, address in choose_first_passwords(find_addresses_in_files(files if wanted else ())).items():
        if hidden in wanted:
            remember_password(address)


def recall_passwords(stored: StoredRun, scenario: Mapping[str, Any]) -> None:
    """Let this process know a run's passwords: those that were kept for it, and those of its scenario file."""
    # The file, or another run of this process, may have the same address with another token.
    for address in read_kept_addresses(str(stored.record["run"])):
        remember_password(find_in_environment(hide_address_password(address)) or address)
    read_passwords(list_masked_addresses(scenario), stored.list_scenario_files())


def _collect_addresses(settings: Any) -> list[str]:
    found = []

    def collect(address: str) -> str:
        found.append(address)
        return address

    map_addresses(settings, collect)
    return found
