"""Runs the tests of this folder in a cluster. `cargo xtask kubernetes` builds the programs for it.

OSSC_AGENT, OSSC_SERVER   the agent under test, and the test server
OSSC_PREVIOUS_AGENT       the agent of an earlier release, for the tests of upgrades
OSSC_PREVIOUS_RELEASE     its version, and OSSC_PREVIOUS_COMMIT its commit
OSSC_CLUSTER              the folder of the cluster (default: ~/.cache/ossc/cluster)
OSSC_TEST_SEED            the seed of the events in test_disruptions.py
"""

import argparse
import os
import signal
import sys
import unittest
from pathlib import Path

sys.dont_write_bytecode = True

from harness import cluster, layout
from harness.machine import Machine


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", help="run only tests whose names contain one of these")
    parser.add_argument("--keep", action="store_true", help="leave the cluster running, for the next run")
    parser.add_argument("--stop", action="store_true", help="only remove a cluster that was kept")
    parser.add_argument("--previous", action="store_true", help="test the earlier release, to see tests fail")
    return parser.parse_args()


def test(names: list[str]) -> bool:
    loader = unittest.TestLoader()
    loader.testNamePatterns = [f"*{name}*" for name in names] or None
    tests = loader.discover(str(Path(__file__).parent))
    if not tests.countTestCases():
        sys.exit(f"no test has one of these names: {' '.join(names)}")
    return unittest.TextTestRunner(verbosity=2, warnings="ignore").run(tests).wasSuccessful()


def main() -> int:
    arguments = parse()
    if os.geteuid():
        sys.exit("the cluster needs root")
    if arguments.stop:
        cluster.remove()
        return 0
    for name in ("OSSC_AGENT", "OSSC_SERVER", "OSSC_PREVIOUS_AGENT"):
        if name in os.environ:
            os.environ[name] = os.path.abspath(os.environ[name])
    variables = layout.environment()
    variables |= {"OSSC_KEEP": "1" * arguments.keep, "OSSC_PREVIOUS": "1" * arguments.previous}
    os.environ.clear()
    os.environ.update(variables)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        return 0 if test(arguments.names) else 1
    finally:
        if arguments.keep:
            kubectl = f"{layout.TOOLS}/kubectl --kubeconfig={layout.kubeconfig('admin')}"
            print(f"logs: {layout.LOGS}\nnsenter --target={Machine('control').pid()} --net {kubectl} get pods -A")
        else:
            cluster.remove()


if __name__ == "__main__":
    sys.exit(main())
