"""Hooks that run inside a local step, and the view of the step that they get."""
