"""Entry point for `flwr run .`, which runs a scenario with the fedsim that is installed on Flower's nodes."""

from pathlib import Path

from fedsim.flower.app import create_apps

_apps = create_apps(Path(__file__).parents[1])
# Flower searches the source of this file for these two names.
server_app = _apps[0]
client_app = _apps[1]
