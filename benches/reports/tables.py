"""Prints the Markdown tables of a script from the results that benches/lib/rounds.sh has collected.

python3 benches/reports/tables.py deployed|lost-writes|entries|hit-ratios|cache-restarts|builds|callers RESULTS
"""

import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from operator import itemgetter
from pathlib import Path
from statistics import median

from results import Figure, Result, figure, grouped, is_most, ratio, read, spread

# The rates of benches/deployed at which its tables have the CPU time. Latency is at the first.
CPU_RATES = (500, 4_000, 16_000, 64_000)
LATENCIES = [(kind, percentile) for kind in ("get", "put") for percentile in ("p50", "p99")]
# The peers that each set-up of Generation is divided by. The names are those of benches/lib/stores.sh.
PEERS = {
    "native": ("valkey-sync", "etcd", "valkey"),
    "rounds": ("etcd",),
    "redis": ("valkey-sync",),
    "cache": ("masters-tls", "masters-plain", "memcached-tls", "memcached-plain"),
}
BUSY_PERCENT = 70
# The stores of benches/callers.
CALLERS = ("cache", "masters-tls")
# The stores of benches/entries.
HOLDERS = ("cache", "masters-plain", "memcached-plain")
KEY_BYTES = 16


def print_table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    print("|", " | ".join(headings), "|")
    print("|---" * len(headings) + "|")
    for row in rows:
        print("|", " | ".join(row), "|")


def print_warnings(warnings: Iterable[str]) -> None:
    for warning in dict.fromkeys(warnings):
        print(f"\n**Warning:** {warning}.")


def size(value_bytes: int) -> str:
    return f"{value_bytes} B" if value_bytes % 1000 else f"{value_bytes // 1000} kB"


def failures(result: Result) -> list[str]:
    """Warnings about the operations of the harness that failed."""
    where = f"{result['name']}, {size(result['bytes'])}, round {result['round']}"
    return [f"{where}: {count} operations failed ({kind})" for kind, count in result["runs"][0]["failures"].items()]


def total_failures(results: list[Result]) -> Iterable[str]:
    """One warning for each store, size and kind of failure."""
    for (name, value_bytes), runs in grouped(results, "name", "bytes").items():
        totals = sum((Counter(result["runs"][0]["failures"]) for result in runs), Counter[str]())
        for kind, count in totals.items():
            yield f"{name}, {size(value_bytes)}: {count} operations failed in {len(runs)} runs ({kind})"


def cpu_us(result: Result) -> float:
    return float(result["runs"][0]["server_cpu"]["us_per_operation"])


def latency_ms(store: list[Result], kind: str, percentile: str) -> Figure:
    """The latency at the first rate, without the rounds in which it falls on a failure. Most rounds must remain."""
    rounds = {
        result["round"]: micros / 1000
        for result in store
        for part in result["runs"][0]["classes"]
        if result["rate"] == CPU_RATES[0] and part["class"] == kind
        if (micros := part["latency"]["with_failures"][f"{percentile}_us"]) is not None
    }
    return rounds if 2 * len(rounds) > len(grouped(store, "round")) else {}


def sustained_cpu_us(store: list[Result], rate: int) -> Figure:
    """The CPU time of an operation at a rate, or nothing unless the store sustained that in most rounds."""
    rounds = [result for result in store if result["rate"] == rate and not result["saturated"]]
    if rate != CPU_RATES[0]:
        rounds = [result for result in rounds if result["runs"][0]["valid"]]
    return figure(rounds, cpu_us) if is_most(rounds, store) else {}


def busy_percent(result: Result) -> float:
    return float(100 * result["runs"][0]["server_cpu"]["cores"] / result["cpus"])


def is_store_limit(result: Result) -> bool:
    """Whether the store was saturated. A generator that has no time to read replies also causes long latencies."""
    run = result["runs"][0]
    return bool(result["saturated"] and (busy_percent(result) > 90 or run["valid"] and run["client_busy"] < 0.95))


def highest_rate(store: list[Result]) -> str:
    """The highest rate that most rounds sustained, with a + if the load generator ended the curve."""
    rates = [rate for (rate,) in grouped(store, "rate") if sustained_cpu_us(store, rate)]
    if not rates or len(grouped(store, "rate")) == 1:
        return ""
    ends = [rounds[-1] for rounds in grouped(store, "round").values()]
    return f"{max(rates):,}" + ("+" if is_most([end for end in ends if not is_store_limit(end)], store) else "")


def deployed_row(store: list[Result]) -> list[str]:
    first = store[0]
    floors_us = {"get": first["floor"]["round_trip_us"], "put": sum(first["floor"].values())}
    row = [size(first["bytes"]), first["name"]]
    for kind, percentile in LATENCIES:
        if percentile == "p50":
            row.append(f"{floors_us[kind] / 1000:.2f}" if kind in first["waits"] else "0")
        rounds = latency_ms(store, kind, percentile)
        row.append(f"{median(rounds.values()):.3f}" if rounds else "failed")
    for rate in CPU_RATES:
        if rounds := sustained_cpu_us(store, rate):
            row.append(f"{median(rounds.values()):.1f}")
        else:
            saturated = [result for result in store if result["rate"] <= rate and is_store_limit(result)]
            row.append("saturated" if is_most(saturated, store) else "")
    return [*row, highest_rate(store)]


def deployed_warnings(store: list[Result]) -> Iterable[str]:
    where = f"{store[0]['name']}, {size(store[0]['bytes'])}"
    first = [result for result in store if result["rate"] == CPU_RATES[0]]
    for result in first:
        yield from failures(result)
        if result["runs"][0]["misses"]:
            yield f"{where}: reads missed"
    for result in store:
        if result["rate"] != CPU_RATES[0] and not result["saturated"]:
            yield from (f"{warning} at {result['rate']:,} a second" for warning in failures(result))
    valid = grouped([result for result in store if result["runs"][0]["valid"]], "rate").values()
    if len(grouped(store, "rate")) > 1 and sum(is_most(rounds, store) for rounds in valid) < 2:
        yield f"{where}: the chart leaves it out, because it has fewer than two valid rates"
    busy = median(map(busy_percent, first))
    if busy > BUSY_PERCENT:
        yield f"{where}: the servers used {busy:.0f} % of their CPU, so latency includes the wait for it"


def deployed(results: list[Result]) -> None:
    stores = grouped(results, "bytes", "store")
    print_table(
        ["value", "store and client", "read: floor, ms", "p50, ms", "p99, ms", "write: floor, ms", "p50, ms", "p99, ms"]
        + [f"CPU an operation at {CPU_RATES[0]} a second, µs", *(f"at {rate:,}, µs" for rate in CPU_RATES[1:])]
        + ["highest rate served"],
        map(deployed_row, stores.values()),
    )
    print("\nA + marks a rate at which the load generator ended the curve, so the store may take more.")
    print("\nA ratio is the peer's figure over Generation's, so Generation is better above 1. It is bold if Generation")
    print("loses in every round, and has a ~ if the rounds disagree.\n")
    print_table(
        ["value", "Generation", "peer", "read: p50", "p99", "write: p50", "p99"]
        + [f"CPU at {CPU_RATES[0]} a second", *(f"at {rate:,}" for rate in CPU_RATES[1:])],
        (
            [size(value_bytes), ours[0]["name"].removeprefix("Generation, "), peer[0]["name"]]
            + [ratio(latency_ms(peer, *which), latency_ms(ours, *which)) for which in LATENCIES]
            + [ratio(sustained_cpu_us(peer, rate), sustained_cpu_us(ours, rate)) for rate in CPU_RATES]
            for (value_bytes, store), ours in stores.items()
            for peer in (stores[value_bytes, name] for name in PEERS.get(store, ()) if (value_bytes, name) in stores)
        ),
    )
    print_warnings(warning for store in stores.values() for warning in deployed_warnings(store))


def lost_writes(results: list[Result]) -> None:
    print_table(
        ["fault", "store", "writes acknowledged", "of these, lost", "longest time between writes that were kept, s"],
        (
            [fault, name]
            + [spread(figure(rounds, itemgetter(field))) for field in ("acknowledged", "lost")]
            + [spread(figure(rounds, itemgetter("longest_gap_s")), ".2f")]
            for (fault, name), rounds in grouped(results, "fault", "name").items()
        ),
    )


def entries(results: list[Result]) -> None:
    rows = []
    for (limit_mib, value_bytes), runs in grouped(results, "limit_mib", "bytes").items():
        stores = [grouped(runs, "store")[(name,)] for name in HOLDERS]
        counts = [median(result["entries"] for result in store) for store in stores]
        peaks_mib = [max(result["resident_kib"] for result in store) / 1024 for store in stores]
        data_percent = 100 * counts[0] * (KEY_BYTES + value_bytes) / (limit_mib << 20)
        rows.append(
            [f"{limit_mib:,}", size(value_bytes)]
            + [f"{count:,.0f} ({peak:,.0f} MiB)" for count, peak in zip(counts, peaks_mib, strict=True)]
            + [f"{counts[0] / max(counts[1:]):.2f}", f"{data_percent:.0f}"]
        )
    headings = ["limit, MiB", "value", "entries of Generation", "of Valkey Cluster", "of memcached"]
    print_table([*headings, "Generation over the better peer", "its keys and values, % of the limit"], rows)


def hit_percent(result: Result) -> float:
    """A failed read is no hit."""
    trace = result["trace"]
    return float(100 * result["runs"][0]["hits"] / (trace["accesses"] * trace["copies"]))


def hit_ratios(results: list[Result]) -> None:
    rows = []
    for caches in grouped(results, "path", "bytes").values():
        trace, value_bytes = caches[0]["trace"], caches[0]["bytes"]
        described = [f"`{trace['name']}`", f"{trace['accesses']:,}", size(value_bytes), str(trace["copies"])]
        described.append(f"{100 - 100 * trace['keys'] / trace['accesses']:.1f}")
        for (name,), rounds in grouped(caches, "name").items():
            resident_mib = max(result["resident_kib"] for result in rounds) / 1024
            rows.append([*described, name, spread(figure(rounds, hit_percent), ".1f"), f"{resident_mib:.0f}"])
            described = [""] * len(described)
    headings = ["trace", "accesses", "value", "copies", "hits without a limit, %", "cache", "hits, %"]
    print_table([*headings, "peak resident size, MiB"], rows)
    print_warnings(total_failures(results))


def cache_restarts(results: list[Result]) -> None:
    columns = [
        ("event takes, s", "event_s", ".1f"),
        ("measured for, s", "measured_s", ".0f"),
        ("hits, %", "hit_percent", ".1f"),
        ("in the worst second, %", "worst_hit_percent", ".0f"),
        ("reads that missed", "missed", ",.0f"),
        ("reads that failed", "failed", ",.0f"),
    ]
    print_table(
        ["event", "cache", *(heading for heading, _, _ in columns)],
        (
            [event, name, *(spread(figure(rounds, itemgetter(field)), form) for _, field, form in columns)]
            for (event, name), rounds in sorted(grouped(results, "event", "name").items(), key=lambda row: row[0][0])
        ),
    )


def builds(results: list[Result]) -> None:
    rows = []
    for (name, value_bytes), runs in grouped(results, "name", "bytes").items():
        plain, package = (figure(grouped(runs, "build")[(build,)], cpu_us) for build in ("plain", "package"))
        medians = [f"{median(build.values()):.2f}" for build in (plain, package)]
        rows.append([name.removeprefix("Generation, "), size(value_bytes), *medians, ratio(plain, package)])
    print_table(["set-up", "value", "CPU an operation: `cargo install`, µs", "package, µs", "ratio"], rows)
    print_warnings(total_failures(results))


def callers(results: list[Result]) -> None:
    rows = []
    for (threads, tasks), runs in grouped(results, "threads", "tasks").items():
        ours, theirs = (figure(grouped(runs, "store")[(name,)], itemgetter("cpu_us")) for name in CALLERS)
        medians = [f"{median(client.values()):.1f}" for client in (ours, theirs)]
        rows.append([str(threads), str(tasks), *medians, ratio(theirs, ours)])
    print_table(["threads", "tasks", "CPU for a GET: generation-client, µs", "redis-rs, µs", "ratio"], rows)


REPORTS = {
    "deployed": deployed,
    "lost-writes": lost_writes,
    "entries": entries,
    "hit-ratios": hit_ratios,
    "cache-restarts": cache_restarts,
    "builds": builds,
    "callers": callers,
}

if __name__ == "__main__":
    if len(sys.argv) != 3 or sys.argv[1] not in REPORTS:
        sys.exit(__doc__)
    REPORTS[sys.argv[1]](read(Path(sys.argv[2])))
