"""`python -m fedsim`, and what the command `fedsim` calls: the command line, whatever moment Ctrl-C chooses."""

from __future__ import annotations

import signal
import sys

from fedsim.supported import why_not


def main() -> int:
    """Run the command line; loading it takes long enough to be interrupted, too."""
    why = why_not()
    if why is not None:
        sys.stderr.write(f"{why}\n")
        return 2
    try:
        from fedsim.cli import main as command_line
        from fedsim.system import garbage_collection

        garbage_collection.collect_seldom()
        code = command_line()
        garbage_collection.leave_to_the_system()
    except KeyboardInterrupt:
        sys.stderr.write("interrupted\n")
        code = 130
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # nothing is left that could be interrupted
    return code


if __name__ == "__main__":
    sys.exit(main())
