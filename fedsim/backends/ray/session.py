"""Start a private local Ray session or connect to a cluster, and clean up afterward."""

from __future__ import annotations

import gc
import logging
import os
import secrets
import subprocess
import sys
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from fedsim.backends.heartbeat import WAIT_NOTICE_S
from fedsim.backends.ray import private, reaper
from fedsim.backends.ray.cluster import check_cluster_reachable
from fedsim.backends.ray.reaper import SESSION_VARIABLE, clean_up_session
from fedsim.core import CapacityError, ClusterLostError
from fedsim.environment_variables import SINGLE_THREAD_VARIABLES
from fedsim.system import cgroup, process_resources
from fedsim.system.owned_files import write_outputs
from fedsim.system.signals import get_stop_signals

FIXED_ENVIRONMENT = {
    **SINGLE_THREAD_VARIABLES,
    "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0",
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_TRAIN_ENABLE_V2_MIGRATION_WARNINGS": "0",
}
"""Environment of every process of a run. With one thread per host, results do not depend on the number of cores."""

LOCAL_ENVIRONMENT = {
    "RAY_worker_register_timeout_seconds": "300",
    "RAY_agent_register_timeout_ms": "300000",
    "RAY_worker_niceness": "0",
}
"""Additional environment of a local session. A busy machine is slow to start Ray's processes, and at Ray's default
niceness of 15 a host would get a thirtieth of a core beside two busy processes."""
AUTH_VARIABLES = ("RAY_AUTH_MODE", "RAY_AUTH_TOKEN")
JOB_CONFIG_VARIABLE = "RAY_JOB_CONFIG_JSON_ENV_VAR"
"""Set by `ray job submit`. It refers to files stored in the job's cluster, which a local session cannot fetch."""
JOB_STOP_VARIABLE = "RAY_JOB_STOP_WAIT_TIME_S"
"""The seconds between the SIGTERM and the SIGKILL of `ray job stop`. The job's supervisor reads it, not the job."""
START_TIMEOUT_S = 300.0
"""Time limit for a session to start while its processes are alive."""
SOCKET_PATH_BYTES = 103 if sys.platform == "darwin" else 107
"""The operating system's limit on the path of a Unix socket."""
LONGEST_SOCKET = "/fs-12345678/session_2000-01-01_00-00-00_000000_1234567/sockets/plasma_store"
"""The longest socket path that a local session creates below the temporary folder."""
SMALLEST_OBJECT_STORE = 80 * 2**20
"""Ray rejects an object store below 75 MiB."""

ray_output = logging.getLogger(__name__)


@dataclass(frozen=True)
class RaySession:
    """A running Ray session, either started on this machine or connected to an existing cluster.

    For a session on this machine, `folder` is the folder with Ray's sockets and logs. Otherwise `folder` is None.
    """

    address: str
    folder: Path | None


def choose_ray_temp_folder() -> str:
    """Return the folder in which a local Ray session creates its temporary files.

    It is the first of `RAY_TMPDIR`, `TMPDIR` and /tmp that is writable and whose path is short enough for Ray's
    sockets.
    """
    for variable in ("RAY_TMPDIR", "TMPDIR"):
        if not os.environ.get(variable):
            continue
        path = os.path.realpath(os.environ[variable])
        fits = len(os.fsencode(path + LONGEST_SOCKET)) <= SOCKET_PATH_BYTES
        if fits and os.path.isdir(path) and os.access(path, os.W_OK | os.X_OK):
            return path
    return "/tmp"


def build_local_ray_resource_options(cpus: int) -> dict[str, int]:
    """Return the CPU and memory arguments of `ray.init` for starting Ray on this machine.

    Ray gets enough CPUs for `cpus` actors, and an object store that fits this process's memory limit.
    """
    # Ray starts one worker per CPU. It does not enforce the count, so more hosts than cores can be made to fit.
    resources = {"num_cpus": max(cpus, process_resources.count_usable_cores())}
    if cgroup.read_free_memory(process_resources.PROC) is not None:
        # Ray's default is 30% of the memory, but Ray does not see the limit of a Slurm job.
        size = min(0.3 * process_resources.read_free_ram(), 0.95 * process_resources.read_free_shared_memory())
        resources["object_store_memory"] = max(SMALLEST_OBJECT_STORE, int(size))
    return resources


@contextmanager
def open_ray_session(
    address: str, cpus: int, log: Path | None = None, notice: Callable[..., None] | None = None
) -> Iterator[RaySession]:
    """Open a Ray session, and close it when the block ends for any reason.

    Parameters
    ----------
    address : "local" starts a new session and never joins one that is already running on this machine. The new session
        listens only on the loopback interface and requires a random token. Any other value is a cluster's address.
    cpus : the number of hosts that must fit into a local session.
    log : the file that receives the error output of a local session's processes.
    notice : called with a message when the start takes long.

    Raises
    ------
    ClusterLostError : Ray does not start, or the cluster is unreachable, rejects the token, or has another version of
        Ray or Python.
    CapacityError : the machine lacks the resources to start Ray.
    """
    os.environ.update({name: os.environ.get(name, value) for name, value in FIXED_ENVIRONMENT.items()})
    import ray

    _warn_if_job_cannot_save()
    folder = Path(tempfile.mkdtemp(prefix="fs-", dir=choose_ray_temp_folder())) if address == "local" else None
    reaper_process = None if folder is None else _start_cleanup_process(folder)
    options: dict[str, Any] = {"namespace": "fedsim", "log_to_driver": False, "logging_level": logging.ERROR}
    if folder is not None:
        options |= {**build_local_ray_resource_options(cpus), "include_dashboard": False, "_temp_dir": str(folder)}
    elif address != "auto":
        check_cluster_reachable(address)
    before = dict(os.environ)
    try:
        with (
            get_stop_signals().defer_signals(),
            warnings.catch_warnings(),
        ):  # a half-started session could not be shut down
            warnings.simplefilter("ignore")  # Ray's warnings about its future versions
            private.redirect_worker_reports(ray_output)
            if folder is None:
                _join_cluster(address, options)
            else:
                os.environ.pop(JOB_CONFIG_VARIABLE, None)
                _configure_ray_environment(
                    {**LOCAL_ENVIRONMENT, "RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": secrets.token_hex(32)}
                )
                start_local_session(folder, lambda: ray.init(address=address, **options), notice)
            get_stop_signals().reinstall_handlers()  # ray.init has replaced the signal handlers
        yield RaySession(address, folder)
    except (ConnectionError, TimeoutError) as error:
        raise ClusterLostError(f"no Ray cluster at {address}: {error}") from error
    except RuntimeError as error:
        if "ersion mismatch" in str(error):  # Ray's own check of the Ray and Python versions
            raise ClusterLostError(
                f"the Ray cluster at {address} runs a different version of Ray or Python than this process: {error}"
            ) from error
        raise
    except ValueError as error:
        if "object_store_memory" in str(error) or "num_gpus" in str(error):
            raise CapacityError(f"Ray could not start: {error}") from error
        raise
    finally:
        with get_stop_signals().defer_signals(), pausing_garbage_collection(), warnings.catch_warnings():
            warnings.simplefilter("ignore", ResourceWarning)  # Ray does not wait for the processes it ends
            ray.shutdown()
        if folder is not None and reaper_process is not None:
            os.environ.pop(SESSION_VARIABLE, None)
            changed = (*LOCAL_ENVIRONMENT, *AUTH_VARIABLES, JOB_CONFIG_VARIABLE)
            for name in changed:
                os.environ.pop(name, None)
            _configure_ray_environment({name: before[name] for name in changed if name in before})
            if log is not None:
                _save_error_logs(folder, log)
            clean_up_session(str(folder))
            reaper_process.communicate()  # closes the reaper's input; it finds nothing left to do and exits
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", ResourceWarning)
                gc.collect()  # collect Ray's process objects here, where their warnings are suppressed


def _join_cluster(address: str, options: dict[str, Any]) -> None:
    import ray
    from ray.exceptions import AuthenticationError

    try:
        ray.init(address=address, **options)
    except (AuthenticationError, ConnectionError) as error:
        # Ray reports a rejected token as a failed connection. Only the text of the cause tells them apart.
        if isinstance(error, ConnectionError) and AuthenticationError.__name__ not in str(error.__cause__):
            raise
        if os.environ.get("RAY_AUTH_MODE", "").lower() != "token":
            problem = "needs a token, but RAY_AUTH_MODE is not `token`"
        elif isinstance(error, ConnectionError):
            sources = [name for name in ("RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH") if os.environ.get(name)]
            problem = f"rejects the token from {sources[0] if sources else '~/.ray/auth_token'}"
        else:
            problem = "cannot be joined, because RAY_AUTH_MODE asks for a token and there is none"
        raise ClusterLostError(
            f"the Ray cluster at {address} {problem}; set RAY_AUTH_MODE and RAY_AUTH_TOKEN as on the cluster's head"
        ) from error


@cache
def _warn_if_job_cannot_save() -> None:
    if JOB_CONFIG_VARIABLE in os.environ and JOB_STOP_VARIABLE not in os.environ:
        ray_output.warning(
            "`ray job stop` would kill this job after 3 s, which may be too soon to save a checkpoint; submit it with "
            """--runtime-env-json '{"env_vars": {"%s": "60"}}'""",
            JOB_STOP_VARIABLE,
        )


def _configure_ray_environment(environment: dict[str, str]) -> None:
    """Set environment variables for Ray's processes, and make Ray in this process reload its settings and token."""
    os.environ.update(environment)
    private.reload_settings()


def start_local_session(folder: Path, init: Callable[[], Any], notice: Callable[..., None] | None = None) -> None:
    """Start a Ray session on this machine by calling `init`, and try once more if that fails.

    The session keeps its files in `folder` and listens on the loopback interface. Each attempt may take up to
    `START_TIMEOUT_S` seconds. It ends earlier if one of Ray's processes dies or a signal, such as Ctrl-C, arrives.

    Raises
    ------
    ClusterLostError : both attempts failed.
    """
    import ray

    started: list[subprocess.Popen[bytes]] = []

    def start_detached(
        popen: Callable[..., subprocess.Popen[bytes]], /, *args: Any, **kwargs: Any
    ) -> subprocess.Popen[bytes]:
        # Detach Ray's processes from the terminal, so that Ctrl-C reaches only the driver, which stops them in order.
        # A raylet (Ray's local scheduler) that received the signal would kill the driver.
        started.append(popen(*args, **kwargs, start_new_session=True))
        return started[-1]

    def wait_for_node(get_node: Callable[..., Any], *arguments: Any) -> Any:
        # Ray gives up after half a minute, however busy the machine is. Keep waiting while its processes are alive.
        began = last_notice = time.monotonic()
        while True:
            try:
                return get_node(*arguments)
            except RuntimeError as error:  # the node is not registered yet
                now = time.monotonic()
                ended = any(process.poll() is not None for process in started)
                if ended or now - began > START_TIMEOUT_S:
                    reason = "one of Ray's processes ended" if ended else f"no answer in {START_TIMEOUT_S:.0f} s"
                    raise ClusterLostError(reason) from error
                if notice is not None and now - last_notice > WAIT_NOTICE_S:
                    last_notice = now
                    notice(f"waiting for Ray to start for {now - began:.0f} s", kind="waiting")
                get_stop_signals().raise_deferred_signal()
                time.sleep(0.2)

    with private.starting_local_node(start_detached, wait_for_node):
        for is_last_attempt in (False, True):
            try:
                init()
                return
            except ValueError:  # an invalid setting, which a second attempt would not fix
                raise
            except Exception as error:  # Ray raises plain `Exception`
                if is_last_attempt:
                    raise ClusterLostError(f"Ray did not start on this machine in two attempts: {error}") from error
                ray.shutdown()
                clean_up_session(str(folder))
                started.clear()
                folder.mkdir(mode=0o700)  # `clean_up_session` has removed it


def _start_cleanup_process(folder: Path) -> subprocess.Popen[bytes]:
    """Start a process that kills the Ray session's processes and removes its folder, even if fedsim is killed."""
    os.environ[SESSION_VARIABLE] = str(folder)
    command = [sys.executable, "-P", reaper.__file__, str(folder)]
    # Detached from the terminal, so that Ctrl-C does not reach it.
    return subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True)


@contextmanager
def pausing_garbage_collection() -> Iterator[None]:
    """Pause Python's garbage collector while Ray shuts down, to prevent a crash.

    If another thread freed a Ray `ObjectRef` during the shutdown, it would call a part of Ray that has already stopped.
    Ray would then kill this process without an error message.
    """
    gc.collect()
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def _save_error_logs(folder: Path, log: Path) -> None:
    """Copy the error output of Ray's processes into the file `log`."""
    texts = []
    for path in sorted((folder / "session_latest" / "logs").glob("*.err")):
        text = path.read_text(errors="replace").strip()
        if text:
            texts.append(f"== {path.name}\n{text}\n")
    if texts and log.parent.is_dir():
        write_outputs(log.parent, {log.name: "\n".join(texts)})
