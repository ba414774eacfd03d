#!/usr/bin/env bash
# The launcher of nodes for shell scripts, which source it. tests/lib/nodes.py is the one for Python.
#
# It runs `generation dev`, nodes from configuration files, and the servers that they are tested or compared with. Each process has a
# name, which for a node from a file is its number. Its ID is ${pids[NAME]}, and its output is in node-NAME.log in the current directory.
#
# Two variables change a single call, as in `under='taskset -c 0' start_dev ...`:
#   under    a command that runs the program, split at spaces
#   wait_s   the time limit of a wait, in seconds

declare -A pids=()

fail() {
    echo "FAILED: $*" >&2
    tail -n 15 ./node-*.log >&2
    exit 1
}

# wait_for WHAT COMMAND...: repeats the command until it succeeds, for at most a minute. Fails at once if a process has ended.
wait_for() {
    local what=$1 end=$((SECONDS + ${wait_s:-60})) name
    shift
    until "$@" >/dev/null 2>&1; do
        for name in "${!pids[@]}"; do kill -0 "${pids[$name]}" 2>/dev/null || fail "process $name ended during the wait for $what"; done
        ((SECONDS < end)) || fail "timed out waiting for $what"
        sleep 0.1
    done
}

# scratch PREFIX: changes to a new directory `work`, whose path starts with PREFIX. At exit, `leave` ends all processes and removes it.
scratch() {
    mkdir -p "$(dirname "$1")"
    work=$(mktemp -d "$1.XXXXXX")
    trap leave EXIT
    cd "$work" || exit
}

leave() {
    # After SIGTERM, `dev` waits for its nodes, so none of them still writes to the directory.
    stop TERM dev
    stop KILL
    rm -rf "$work"
}

# launch NAME COMMAND...: runs it in the background.
launch() {
    : >"node-$1.log"
    "${@:2}" >>"node-$1.log" 2>&1 &
    pids[$1]=$!
}

# start_server NAME TEXT COMMAND...: runs it in the background, and waits until it has printed TEXT.
start_server() {
    launch "$1" "${@:3}"
    wait_for "process $1 to start" grep -qF "$2" "node-$1.log"
}

# stop [SIGNAL [NAME...]]: ends those of the processes that run; by default all, with SIGTERM.
stop() {
    local signal=${1:-TERM} name
    if [ $# -gt 1 ]; then shift; else set -- "${!pids[@]}"; fi
    for name; do [ -z "${pids[$name]:-}" ] || kill "-$signal" "${pids[$name]}" || true; done
    for name; do [ -z "${pids[$name]:-}" ] || reap "$name" || true; done
} 2>/dev/null

# reap NAME: waits until the process has ended, and returns its exit code.
reap() {
    local pid=${pids[$1]}
    unset "pids[$1]"
    wait "$pid"
}

# become PROGRAM ARGUMENT...: replaces the subshell with the program, so that signals reach it.
become() {
    local wrapper
    read -ra wrapper <<<"${under:-}"
    exec "${wrapper[@]}" "$@"
}

# serve PROGRAM CONFIGURATION [OPTION...]: replaces the subshell with a node.
serve() { become "$1" serve --config "${@:2}"; }

# start PROGRAM NODE: starts it from node-NODE.toml.
start() { start_server "$2" ' serving ' serve "$1" "node-$2.toml"; }

# start_dev PROGRAM OPTION...: starts `generation dev` as the process `dev`, on free ports unless an option names one. Leaves the JSON
# that describes its nodes in the file `ready`.
start_dev() {
    [[ " $* " == *' --port '* ]] || set -- "$@" --port 0
    : >ready
    become "$1" dev --json "${@:2}" >ready 2>node-dev.log &
    pids[dev]=$!
    wait_s=${wait_s:-300} wait_for "the cluster to start" grep -q '"ready":true' ready
}

# start_alone PROGRAM NAME CONFIGURATION: starts a node from a file that `dev` has written. Its log level hides the line that `start` awaits.
start_alone() { start_server "$2" '"ready":true' serve "$1" "$3" --json; }

# dev_field NAME: prints that field of each node of `dev`, one a line. Examples are `pid` and `redis`.
dev_field() { grep -o "\"$1\":[^,}]*" ready | cut -d: -f2- | tr -d '"'; }

# The remaining functions are for three nodes from files. Node N listens on $network.N:7400, and the caller sets `network` to the first
# three bytes of an address.

address() { echo "${network:?}.$1:7400"; }

# configure PROGRAM managed|fixed: writes certificates and configuration files, and makes the administrator's the default.
# The files have the eviction policy in `policy`: no-evict if that is unset, and none if it is empty.
configure() {
    local program=$1 membership=$2 policy=${policy-no-evict} node other
    export GENERATION_CONFIG=ops.toml
    "$program" certs ca --cluster test >/dev/null
    "$program" certs admin ops >/dev/null
    printf '%s\n' 'cluster = "test"' "seeds = [\"$(address 1)\", \"$(address 2)\", \"$(address 3)\"]" 'ca = "certs/ca.pem"' \
        'certificate = "certs/admin-ops.pem"' 'key = "certs/admin-ops.key"' >ops.toml
    for node in 1 2 3; do
        "$program" certs node "$node" >/dev/null
        {
            printf '%s\n' "listen = \"$(address "$node")\"" "data_dir = \"node-$node\"" 'cores = 1' 'pin = false' 'shards = 4' \
                '[tls]' "certificate = \"certs/node-$node.pem\"" "key = \"certs/node-$node.key\"" \
                '[memory]' 'budget = "16MiB"' ${policy:+"policy = \"$policy\""} '[journal]' 'segment = "2MiB"' '[limits]' 'max_value = "16KiB"' \
                '[cluster]' 'id = "00000000000000000000000000000b54"'
            [ "$membership" = managed ] || for other in 1 2 3; do
                printf '%s\n' '[[cluster.nodes]]' "id = $other" "addr = \"$(address "$other")\"" 'cores = 1'
            done
        } >"node-$node.toml"
    done
}

# listen_for_redis: gives each node a Redis listener on port 7379, with the password `secret`. The first release has none.
listen_for_redis() {
    local node hash
    hash=$(printf secret | sha256sum)
    for node in 1 2 3; do
        printf '%s\n' '[redis]' "listen = \"$network.$node:7379\"" 'tls = false' 'allow_plaintext = true' 'request_timeout = "30s"' \
            '[access]' "bootstrap_token_sha256 = \"${hash%% *}\"" >>"node-$node.toml"
    done
}

# redis NODE COMMAND...: pipelines inline commands, and prints the lines of their replies.
redis() {
    local socket
    exec {socket}<>"/dev/tcp/$network.$1/7379"
    printf '%s\r\n' 'AUTH secret' "${@:2}" QUIT >&"$socket"
    tr -d '\r' <&"$socket" | sed '1d;$d'
    exec {socket}>&-
}

# is_whole PROGRAM: whether every node has a voting replica of every shard.
is_whole() {
    local node
    for node in 1 2 3; do
        [ "$("$1" stats --node "$node" --timeout 2s | grep -cE '\.shard\.[0-9]+\.votes 1$')" = 4 ] || return 1
    done
}

# bootstrap PROGRAM: makes three running nodes a managed cluster.
bootstrap() {
    sed "s/^seeds = .*/seeds = [\"$(address 1)\"]/" ops.toml >first.toml
    "$1" cluster init --config first.toml >/dev/null
    "$1" cluster join "$(address 2)" "$(address 3)" --config first.toml --wait 60s >/dev/null 2>&1
}

# form PROGRAM managed|fixed [redis]: starts three nodes and makes them a cluster.
form() {
    local node
    configure "$1" "$2"
    [ "${3:-}" != redis ] || listen_for_redis
    for node in 1 2 3; do start "$1" "$node"; done
    [ "$2" != managed ] || bootstrap "$1"
    wait_for "all replicas" is_whole "$1"
}
