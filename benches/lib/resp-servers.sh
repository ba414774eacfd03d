#!/usr/bin/env bash
# The servers that valkey-benchmark drives, one at a time. Source it from the repository's root; it changes to a scratch directory.
# shellcheck disable=SC2034 # The scripts that source this use its variables.

# shellcheck source=benches/lib/common.sh
source benches/lib/common.sh

port=${VALKEY_PORT:-16390}
find_valkey
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
[ -n "${GENERATION_BIN:-}" ] || cargo build --locked --release -p generation-server
generation=$(realpath "${GENERATION_BIN:-$target/release/generation}")
scratch "$target/redis"

# The processes that serve, and the client's options for them.
servers=() client=()

start_generation() {
    stop
    new_cluster --as-redis "$@"
    mapfile -t servers < <(dev_field pid)
    client=(-p "$(dev_field redis | sed -n '1s/.*://p')" -a "$(cat data/token)")
}

start_valkey() {
    stop
    # The log shows that the port is this server's, and not another program's.
    start_server valkey 'Ready to accept' run_peer valkey --bind 127.0.0.1 --port "$port"
    servers=("${pids[valkey]}") client=(-p "$port")
}

# The servers' CPU time, in clock ticks.
ticks() {
    local pid
    for pid in "${servers[@]}"; do sed 's/.*) //' "/proc/$pid/stat"; done | awk '{ sum += $12 + $13 } END { print sum }'
}
