"""Load and validate scenarios. A scenario is the configuration of an experiment, usually written as a YAML file."""

from fedsim.scenario.checks.warnings import explain_missing_participants, find_warnings
from fedsim.scenario.hashing import find_parent_container, hash_input_files, replace_paths_with_hashes, scenario_hash
from fedsim.scenario.loading import apply_quick_overrides, expand_sweep, from_dict, load, override
from fedsim.scenario.raw_scenario import convert_to_yaml_value
from fedsim.scenario.scenario import STUDY_SECTIONS, Scenario, Variant
from fedsim.scenario.schema import dump_json_schema, json_schema
from fedsim.scenario.sections import (
    AutoEngine,
    CheckpointConfig,
    EarlyStoppingConfig,
    EvaluationConfig,
    FlowerEngine,
    HostGroup,
    MultiprocessEngine,
    RayEngine,
    SerialEngine,
)
from fedsim.scenario.serialization import dump, slugify, to_mapping
from fedsim.scenario.sources import ValueWithSource, add_source_locations, get_value_sources
from fedsim.scenario.yaml_reader import parse_yaml_text

__all__ = ["from_dict"]
