"""The command line of the benchmarks on hosts."""

from __future__ import annotations

import argparse
import logging
import tempfile
from pathlib import Path

from benchmarks import hosts
from benchmarks.hosts import cores, driver, sleeping, unequal
from benchmarks.report import circumstances


def main() -> None:
    parser = argparse.ArgumentParser(description=hosts.__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("part", choices=["sleeping", "unequal", "cores", "driver", "replies"])
    parser.add_argument("networks", nargs="*", metavar="NETWORK", help=", ".join(cores.NETWORKS))
    parser.add_argument("--hosts", type=int, nargs="+", default=[8, 16])
    parser.add_argument("--strategies", nargs="+", choices=sleeping.STRATEGIES, default=[*sleeping.STRATEGIES])
    parser.add_argument("--cluster", action="store_true", help="use Ray on two machines, instead of processes")
    parser.add_argument("--address", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := set(options.networks) - set(cores.NETWORKS):
        parser.error(f"unknown networks: {', '.join(sorted(unknown))}")
    logging.disable(logging.WARNING)
    with tempfile.TemporaryDirectory() as name:
        if options.part == "cores":
            cores.report(options.networks or [*cores.NETWORKS], Path(name))
        elif options.part == "driver":
            driver.report_model(Path(name))
        elif options.part == "replies":
            driver.report_memory(Path(name))
        elif options.cluster:
            counts = [len(unequal.SPEEDS)] if options.part == "unequal" else options.hosts
            sleeping.report_on_cluster(options.part, counts, options.strategies)
        elif options.part == "unequal":
            unequal.report(options.strategies, Path(name), options.address)
        else:
            sleeping.report(options.hosts, options.strategies, Path(name), options.address)


if __name__ == "__main__":
    main()
    print(circumstances())
