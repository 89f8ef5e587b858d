"""What state a run is in."""

from __future__ import annotations

FINISHED_STATUSES = ("completed", "stopped", "diverged")
"""The statuses of a run that has nothing left to resume."""
