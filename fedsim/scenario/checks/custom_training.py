"""Check the Flower app under `client.app`."""

from __future__ import annotations

from fedsim.core import LocalTrainingConfig
from fedsim.core.local_training import LENGTH_OPTIONS
from fedsim.participation.devices import Devices
from fedsim.scenario.checks.triggers import ProblemIterator, register_check


@register_check("client.app")
def check_flower_app_exists(client: LocalTrainingConfig, folder: str) -> ProblemIterator:
    """Check that the Flower app in `client.app` exists and accepts the given options."""
    yield from ((("client", *key.split(".")), message) for key, message in client.find_problems_in(folder))


@register_check("client.app")
def check_work_of_flower_app(client: LocalTrainingConfig, devices: Devices | None) -> ProblemIterator:
    """Check that an app's steps are stated if the simulated time needs them, and only then."""
    if client.app is None:
        return
    if devices is None:
        for key in LENGTH_OPTIONS:
            if getattr(client, key) != getattr(LocalTrainingConfig, key):
                yield (
                    ("client", key),
                    "does not apply to a Flower app, which has its own options; set them in client.run_config",
                )
    elif client.local_steps is None and client.local_epochs is None:
        advice = "state them as client.local_steps, or as client.local_epochs and client.batch_size"
        yield ("devices",), f"the simulated time needs the steps of the Flower app, which fedsim cannot see; {advice}"
