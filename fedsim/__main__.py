"""The entry point of the `fedsim` command and of `python -m fedsim`."""

from __future__ import annotations

import signal
import sys

from fedsim.supported import unsupported_reason


def main() -> int:
    """Run the command line and return its exit code. Ctrl-C is handled during the imports too."""
    why = unsupported_reason()
    if why is not None:
        sys.stderr.write(f"{why}\n")
        return 2
    try:
        from fedsim.system import garbage_collection
        from fedsim.system.signals import get_stop_signals

        garbage_collection.raise_gc_threshold()
        get_stop_signals().owns_process = True
        with get_stop_signals().install_handlers():
            from fedsim.cli import main as command_line

            code = command_line()
        garbage_collection.skip_garbage_collection_at_exit()
    except (KeyboardInterrupt, RuntimeError) as error:
        # Python 3.11 wraps a signal that arrives while it creates a class.
        stop = error.__cause__ if isinstance(error, RuntimeError) else error
        if not isinstance(stop, KeyboardInterrupt):
            raise
        sys.stderr.write(f"{str(stop) or 'interrupted'}\n")
        code = getattr(stop, "exit_code", 130)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The work is done; a late Ctrl-C would only print a traceback.
    return code


if __name__ == "__main__":
    sys.exit(main())
