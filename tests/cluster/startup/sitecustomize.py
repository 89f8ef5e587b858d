"""Let Ray's agents report their ports before they import anything. Tests put this folder on PYTHONPATH.

A raylet crashes if its agents need more than 15 seconds to report their ports, which happens on a busy machine. fedsim
prevents this in its own sessions (`fedsim.backends.ray.session`), but `ray start` and Flower have no option for it.
"""

import os
import sys


def read_option(name):
    return next(word.partition("=")[2] for word in sys.argv if word.startswith(f"--{name}="))


def report_port(name, port):
    path = os.path.join(read_option("session-dir"), f"{name}_{read_option('node-id')}")
    with open(f"{path}.early", "w") as file:
        file.write(str(port))
    os.replace(f"{path}.early", path)


if sys.argv[0].endswith("dashboard/agent.py") and "--minimal" in sys.argv:
    for unused in ("metrics_agent_port", "metrics_export_port", "dashboard_agent_listen_port"):
        report_port(unused, -1)
elif "--runtime-env-agent-port=0" in sys.argv:
    import socket

    reserved = socket.socket()  # It stays open, and the agent binds the same port with the same option.
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind(("127.0.0.1", 0))
    sys.argv.append(f"--runtime-env-agent-port={reserved.getsockname()[1]}")
    report_port("runtime_env_agent_port", reserved.getsockname()[1])
