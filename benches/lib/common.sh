#!/usr/bin/env bash
# What the benchmark scripts share, beside the launchers.

launchers=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../../tests/lib")
# shellcheck source=tests/lib/nodes.sh
source "$launchers/nodes.sh"

# refuse MESSAGE: exits because of a mistake in the script's use.
refuse() { echo "$*" >&2 && exit 2; }

# need PROGRAM...
need() {
    local program
    for program; do
        command -v "$program" >/dev/null || { echo "$program is missing: install it, or put it on the PATH" >&2 && exit 2; }
    done
}

# need_package: a script that writes into docs/benchmarks.md must not fall back to the release build.
need_package() { [ -n "${GENERATION_BIN:-}" ] || refuse "the page has the package's figures: set GENERATION_BIN to its binary"; }

# need_disk DIRECTORY
need_disk() {
    [ -d "$1" ] || { echo "$1 is no directory: set DISK to a directory on a disk" >&2 && exit 2; }
    [ "$(stat -fc %T "$1")" != tmpfs ] || { echo "$1 is in memory: set DISK to a directory on a disk" >&2 && exit 2; }
}

# find_programs: sets `generation` and `harness`, building them unless $GENERATION_BIN and $GENERATION_BENCH_BIN name them.
find_programs() {
    local target
    target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
    [ -n "${GENERATION_BIN:-}" ] || cargo build --locked --release -p generation-server
    [ -n "${GENERATION_BENCH_BIN:-}" ] || cargo build --locked --release -p generation-bench
    generation=$(realpath "${GENERATION_BIN:-$target/release/generation}")
    harness=$(realpath "${GENERATION_BENCH_BIN:-$target/release/generation-bench}")
}

# enter NAME [PARENT]: finds the programs, and changes to a new directory, by default in memory, which `leave` removes.
enter() {
    find_programs
    scratch "$(realpath "${2:-/dev/shm}")/generation-$1"
    export generation harness XDG_STATE_HOME=$work
}

# new_cluster OPTION...: replaces the cluster of `generation dev` with an empty one in the directory `data`, which commands then use.
new_cluster() {
    stop TERM dev
    rm -rf data
    start_dev "$generation" --data data "$@"
    export GENERATION_CONFIG=data/client.toml
}

# run_peer KIND ARGUMENT...: replaces the subshell with that server of tests/lib/peer.
run_peer() { exec env under="${under:-}" "$launchers/peer" "$@"; }

# find_valkey: makes $VALKEY_SERVER an absolute path, and sets `tools` to the directory of Valkey's programs.
find_valkey() {
    VALKEY_SERVER=$(command -v "${VALKEY_SERVER:-valkey-server}") || refuse "valkey-server is missing: set VALKEY_SERVER"
    # In Debian it is a link to a program that acts by the name under which it is run.
    VALKEY_SERVER=$(realpath --no-symlinks "$VALKEY_SERVER")
    export VALKEY_SERVER
    # shellcheck disable=SC2034 # The callers use it.
    tools=$(dirname "$(realpath "$VALKEY_SERVER")")
}

# find_etcd: makes $ETCD an absolute path, and sets `etcd_port` to the first of its six ports.
find_etcd() {
    ETCD=$(command -v "${ETCD:-etcd}") || refuse "etcd is missing: set ETCD (Debian: etcd-server; conda-forge: etcd)"
    ETCD=$(realpath "$ETCD") etcd_port=${ETCD_PORT:-23790}
    export ETCD
    # etcd reads its flags from ETCD_* too.
    unset ETCD_PORT
}

# start_etcd: starts the processes etcd-0 to etcd-2, and sets `leader` to the leader's URL.
start_etcd() {
    local n
    for n in 0 1 2; do
        launch "etcd-$n" run_peer etcd "n$n" "etcd-$n" "$(etcd_url "$n")" "$(etcd_url $((3 + n)))" \
            --initial-cluster "n0=$(etcd_url 3),n1=$(etcd_url 4),n2=$(etcd_url 5)"
    done
    wait_for "a leader of etcd" find_etcd_leader
}

etcd_url() { echo "http://127.0.0.1:$((etcd_port + $1))"; }

find_etcd_leader() {
    local n
    for n in 0 1 2; do
        # The log shows that the port is this member's, and not another program's.
        grep -q 'became leader' "node-etcd-$n.log" && leader=$(etcd_url "$n") &&
            [[ $(curl -s --max-time 2 "$leader/metrics") == *$'\netcd_server_is_leader 1'* ]] && return
    done
}

# put_into PAGE NAME FILE: replaces what a page has between the lines `<!-- benches/NAME -->` and `<!-- end -->`.
put_into() {
    awk -v mark="<!-- benches/$2 -->" -v file="$3" '
        $0 == "<!-- end -->" { skips = 0 }
        !skips { print }
        $0 == mark { skips = found = 1; print ""; while ((getline line <file) > 0) print line; print "" }
        END { exit !found }' "$1" >page.md || { echo "$1 lacks the line <!-- benches/$2 -->" >&2 && exit 1; }
    cat page.md >"$1"
}
