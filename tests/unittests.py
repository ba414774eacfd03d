"""Runs `unittest` in the current directory, and ends with the lines that tests/run reads.

Usage: python -m unittests [TEST...]
"""

import sys
import unittest


class CountingResult(unittest.TextTestResult):
    """Counts successes. `testsRun` includes skipped tests, and one test can fail in many subtests."""

    passed = 0

    def addSuccess(self, test: unittest.TestCase) -> None:
        super().addSuccess(test)
        self.passed += 1


def main() -> int:
    # The stubs give the two classes different types of stream.
    runner = unittest.TextTestRunner(verbosity=2, resultclass=CountingResult)  # type: ignore[arg-type]
    result = unittest.main(module=None, testRunner=runner, exit=False).result
    assert isinstance(result, CountingResult)
    for test, reason in result.skipped:
        print(f"skipped: {test.id()}: {reason}")
    failed = len(result.failures) + len(result.errors) + len(result.unexpectedSuccesses)
    print(f"{result.passed} passed, {failed} failed, {len(result.skipped)} skipped")
    return 0 if result.wasSuccessful() and (result.passed or result.skipped) else 1


if __name__ == "__main__":
    sys.exit(main())
