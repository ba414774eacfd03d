"""Starts Kubernetes, and runs scenarios on it. Only `run` starts this, inside its namespaces."""

import os
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import cluster
import scenarios
from commands import LOGS, TARGET, WORK
from release import HAS_IO_URING, Release

# Scenarios mostly wait, for probes and for rolling updates.
AT_ONCE = 4


def play(number: int, scenario: scenarios.Scenario) -> tuple[int, int]:
    """Runs a scenario, and returns how many of its checks have passed and failed."""
    release = Release(scenario.__name__.replace("_", "-"), number)
    try:
        scenario(release)
    except Exception as error:  # noqa: BLE001 (the other scenarios go on)
        log = LOGS / f"kubernetes-{release.namespace}.log"
        summary = str(error).partition("\n")[0]
        print(
            f"FAILED  {release.namespace}: {summary}\n{traceback.format_exc()}Its pods' logs are in {log}.", flush=True
        )
        log.write_text(release.describe())
        return release.passed, 1
    return release.passed, 0


def main() -> int:
    if os.getppid() != 1 or not Path("/run/resolv.conf").exists():
        sys.exit("use tests/kubernetes/run")
    is_long = bool(os.environ.get("TESTS_LONG"))
    known = {scenario.__name__: scenario for scenario in scenarios.SHORT + scenarios.LONG}
    if not set(sys.argv[1:]) <= set(known):
        sys.exit(f"the scenarios are: {' '.join(known)}")
    chosen = [known[name] for name in sys.argv[1:]] or (list(known.values()) if is_long else scenarios.SHORT)

    binary = Path(os.environ.get("GENERATION_BIN", TARGET / "debug/generation")).resolve()
    LOGS.mkdir(parents=True, exist_ok=True)
    (WORK / "bin").mkdir(parents=True)
    (WORK / "bin/generation").symlink_to(binary)
    os.environ["PATH"] = f"{WORK}/bin:{os.environ['PATH']}"
    if scenarios.maintenance in chosen:
        scenarios.build_tutorial_program()
    # The pods have a control group of their own, and get the CPU first. A node that waits for it is taken for dead.
    os.nice(10)
    # The long form has the usual time to live of names, which makes each new pod wait.
    cluster.start_all(binary, dns_ttl_s=30 if is_long else 2)

    with ThreadPoolExecutor(AT_ONCE) as pool:
        passed, failed = map(sum, zip(*pool.map(play, range(len(chosen)), chosen), strict=True))
    if not HAS_IO_URING:
        print("skipped: io_uring: this machine denies it")
    print(f"{passed} passed, {failed} failed, {int(not HAS_IO_URING)} skipped")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
