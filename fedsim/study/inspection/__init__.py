"""Inspect an installation, a plugin or a run: `doctor`, `check`, `plan`, `profile` and `verify`."""
