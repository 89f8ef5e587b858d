"""Studies, which consist of many runs (compare, sweep, phase, reproduce), and tools to plan, profile and verify."""
