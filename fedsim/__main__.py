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

        garbage_collection.raise_gc_threshold()
        from fedsim.cli import main as command_line

        code = command_line()
        garbage_collection.skip_garbage_collection_at_exit()
    except KeyboardInterrupt:
        sys.stderr.write("interrupted\n")
        code = 130
    except RuntimeError as error:
        # Python 3.11 wraps a signal that arrives while an import creates a class.
        if not isinstance(error.__cause__, KeyboardInterrupt):
            raise
        sys.stderr.write(f"{str(error.__cause__) or 'interrupted'}\n")
        code = getattr(error.__cause__, "exit_code", 130)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The work is done; a late Ctrl-C would only print a traceback.
    return code


if __name__ == "__main__":
    sys.exit(main())
