"""Interleaves copies of a trace, each with keys of its own, until their entries need a given amount of memory.

It writes big-endian 32-bit keys, and describes the trace as JSON on standard output. The input's name has its format:

    NAME.lines     a number a line
    NAME.u32be     big-endian 32-bit keys
    NAME.blocks    lines of first block, count and two more numbers
    NAME.sized     lines of time, key and size, of which only the key is used

The endings .gz, .xz and .zst may follow.
"""

import argparse
import json
import math
import sys
from array import array
from pathlib import Path

import trace_files

# The harness's key, and about what a cache adds to an entry.
ENTRY_OVERHEAD_BYTES = 16 + 64


def interleave(trace: list[int], copies: int) -> bytes:
    numbers = {key: number * copies for number, key in enumerate(dict.fromkeys(trace))}
    keys = array("I")
    for key in trace:
        keys.extend(range(numbers[key], numbers[key] + copies))
    if sys.byteorder == "little":
        keys.byteswap()
    return keys.tobytes()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trace", type=Path)
    parser.add_argument("output", type=Path)
    parser.add_argument("--accesses", type=int, required=True, help="use only so many accesses of the trace")
    parser.add_argument("--value-size", type=int, required=True, metavar="BYTES")
    parser.add_argument("--footprint-mib", type=int, required=True, help="the least memory that all entries need")
    args = parser.parse_args()
    name, *endings = args.trace.name.split(".")
    form = next((ending for ending in endings if ending in trace_files.FORMATS), None)
    if not form:
        parser.error(f"name {args.trace} as NAME.FORMAT, with one of the formats {', '.join(trace_files.FORMATS)}")
    try:
        trace = trace_files.load(args.trace, form)[: args.accesses]
    except trace_files.READ_ERRORS as error:
        parser.error(f"cannot read {args.trace}: {error}")
    if not trace:
        parser.error(f"{args.trace} has no accesses in the format `{form}`")
    keys = len(set(trace))
    copies = math.ceil((args.footprint_mib << 20) / (keys * (args.value_size + ENTRY_OVERHEAD_BYTES)))
    args.output.write_bytes(interleave(trace, copies))
    print(json.dumps({"name": name, "accesses": len(trace), "keys": keys, "copies": copies}))


if __name__ == "__main__":
    main()
