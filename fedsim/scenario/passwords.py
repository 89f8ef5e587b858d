"""Find the passwords that a stored scenario lacks: in scenarios that this process loads, and in the original file."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import yaml

from fedsim.core.addresses import hide_address_password, is_address, is_masked, remember_password, restore_password
from fedsim.core.config.input_files import resolve_path
from fedsim.core.config.saved_scenarios import is_loading_saved_scenario
from fedsim.core.run_files import REPLAY_FILE
from fedsim.core.secret_options import MASK, TOP, OptionPlace, read_secret
from fedsim.metrics.config import discover_sink_configs
from fedsim.scenario.base_files import is_in_run_folder
from fedsim.scenario.scenario import STUDY_SECTIONS
from fedsim.scenario.serialization import map_addresses
from fedsim.scenario.tree_walking import get_children, replace_at_path
from fedsim.scenario.validation import ValidationContext
from fedsim.scenario.yaml_tree import ListNode, MappingNode, Node, ScalarNode, yaml_node_to_python_value

MAX_FILE_BYTES = 2**20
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
        if not is_masked(address) or not _is_stored(node):
            continue
        whole = restore_password(address)
        if whole != address:
            restored = replace_at_path(restored, path, read_secret(whole) if node.value == MASK else whole)
        elif _is_from_run(node) and address in list_missing_plugin_addresses(yaml_node_to_python_value(tree)):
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


def _is_from_run(node: ScalarNode) -> bool:
    return not is_loading_saved_scenario() and is_in_run_folder(node.location.file or "")


def _is_stored(node: ScalarNode) -> bool:
    # A new scenario extends the replay file of a deployment.
    return is_loading_saved_scenario() or Path(node.location.file or "").name == REPLAY_FILE or _is_from_run(node)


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
    addresses = (address for file in files for address in _read_addresses(file, seen))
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


def _read_addresses(file: Path, seen: set[Path]) -> Iterator[str]:
    # The file is only parsed, because loading it would import its plugins, and fail for unrelated edits.
    with suppress(OSError, ValueError, RecursionError, RuntimeError, yaml.YAMLError):
        if file.resolve() in seen or not file.is_file() or file.stat().st_size > MAX_FILE_BYTES:
            return
        seen.add(file.resolve())
        settings = yaml.load(file.read_bytes(), Loader=yaml.BaseLoader)
        if not isinstance(settings, dict):
            return
        yield from _collect_addresses(settings)
        bases = settings.get("extends", [])
        for base in reversed(bases if isinstance(bases, list) else [bases]):
            yield from _read_addresses(resolve_path(str(base), str(file.parent)), seen)


def _collect_addresses(settings: Any) -> list[str]:
    found = []

    def collect(address: str) -> str:
        found.append(address)
        return address

    map_addresses(settings, collect)
    return found
