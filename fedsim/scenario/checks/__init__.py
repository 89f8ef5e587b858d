"""Checks across the sections of a scenario. Each check rejects a combination of settings that cannot work."""
