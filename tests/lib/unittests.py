"""Runs `unittest` in the current directory, and ends with the lines that tests/run reads.

Usage: python -m unittests [TEST...]

It leaves out the tests in tests/long-tests, unless TESTS_LONG=1 is set or they are named in full.
"""

import os
import sys
import unittest
from collections.abc import Sequence
from pathlib import Path


class Loader(unittest.TestLoader):
    """Leaves the long tests out of a module or class, and counts them."""

    left_out = 0

    def getTestCaseNames(self, testCaseClass: type[unittest.TestCase]) -> Sequence[str]:
        names = super().getTestCaseNames(testCaseClass)
        if os.environ.get("TESTS_LONG") == "1":
            return names
        long = (Path(__file__).parents[1] / "long-tests").read_text().splitlines()
        short = [name for name in names if f"{testCaseClass.__module__}.{testCaseClass.__name__}.{name}" not in long]
        self.left_out += len(names) - len(short)
        return short


class CountingResult(unittest.TextTestResult):
    """Counts successes. `testsRun` includes skipped tests, and one test can fail in many subtests."""

    passed = 0

    def addSuccess(self, test: unittest.TestCase) -> None:
        super().addSuccess(test)
        self.passed += 1


def main() -> int:
    # The stubs give the two classes different types of stream.
    runner = unittest.TextTestRunner(verbosity=2, durations=0, resultclass=CountingResult)  # type: ignore[arg-type]
    loader = Loader()
    result = unittest.main(module=None, testRunner=runner, testLoader=loader, exit=False).result
    assert isinstance(result, CountingResult)
    for test, reason in result.skipped:
        print(f"skipped: {test.id()}: {reason}")
    failed = len(result.failures) + len(result.errors) + len(result.unexpectedSuccesses)
    skipped = len(result.skipped) + loader.left_out
    print(f"{result.passed} passed, {failed} failed, {skipped} skipped")
    return 0 if result.wasSuccessful() and (result.passed or skipped) else 1


if __name__ == "__main__":
    sys.exit(main())
