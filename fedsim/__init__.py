"""fedsim: a reproducible federated learning simulator for intermittent client participation.

Use `run` for one scenario, `compare`, `sweep` and `phase` for studies of many runs, and `load`, `table` and `figure`
to read results. `open_run` returns a stored run, `resume` continues it, and `branch` continues it with other settings.
`explain` measures what the absence of clients costs each method.

>>> import fedsim
>>> sorted(fedsim.__all__)[:4]
['LinearSum', 'LocalTrainingResult', 'Rule', 'Run']
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from fedsim.environment_variables import set_import_time_variables
from fedsim.supported import unsupported_reason

if TYPE_CHECKING:
    from fedsim.analysis.frames import load
    from fedsim.analysis.publish import figure, table
    from fedsim.api import branch, compare, explain, phase, resume, run, sweep
    from fedsim.core.contracts import LinearSum, Rule
    from fedsim.core.errors import ScenarioError
    from fedsim.core.training_method import LocalTrainingResult
    from fedsim.engine.run.run import Run, open_run

    __version__: str

set_import_time_variables()

_WHERE = {
    "LinearSum": "fedsim.core.contracts",
    "LocalTrainingResult": "fedsim.core.training_method",
    "Rule": "fedsim.core.contracts",
    "Run": "fedsim.engine.run.run",
    "ScenarioError": "fedsim.core.errors",
    "branch": "fedsim.api",
    "compare": "fedsim.api",
    "explain": "fedsim.api",
    "figure": "fedsim.analysis.publish",
    "load": "fedsim.analysis.frames",
    "open_run": "fedsim.engine.run.run",
    "phase": "fedsim.api",
    "resume": "fedsim.api",
    "run": "fedsim.api",
    "sweep": "fedsim.api",
    "table": "fedsim.analysis.publish",
}

__all__ = [
    "LinearSum",
    "LocalTrainingResult",
    "Rule",
    "Run",
    "ScenarioError",
    "branch",
    "compare",
    "explain",
    "figure",
    "load",
    "open_run",
    "phase",
    "resume",
    "run",
    "sweep",
    "table",
]


def __getattr__(name: str) -> Any:
    """Import a public name on first use, so that `import fedsim` loads neither PyTorch nor Ray."""
    if name in _WHERE:
        why = unsupported_reason()
        if why is not None:
            raise ImportError(why)
        return getattr(import_module(_WHERE[name]), name)
    if name == "flower":
        return import_module("fedsim.flower")
    if name == "__version__":
        from importlib.metadata import version

        return version("fedsim-lab")  # On PyPI, the name fedsim belongs to another project.
    raise AttributeError(f"module 'fedsim' has no attribute '{name}'")


def __dir__() -> list[str]:
    return sorted(__all__)
