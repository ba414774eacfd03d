#!/usr/bin/env bash
# Sourced by scripts that run three nodes from configuration files in the current directory. Node N listens on $network.N:7400.
# The caller sets `network`, the first three bytes of a loopback address.

declare -A pids=()
export GENERATION_CONFIG=ops.toml

fail() {
    echo "FAILED: $*" >&2
    tail -n 15 ./node-*.log >&2
    exit 1
}

# wait_for WHAT COMMAND...: repeats the command until it succeeds, for at most a minute.
wait_for() {
    local what=$1 end=$((SECONDS + 60))
    shift
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < end)) || fail "timed out waiting for $what"
        sleep 0.1
    done
}

address() { echo "${network:?}.$1:7400"; }

# configure PROGRAM managed|fixed: writes certificates and configuration files.
configure() {
    local program=$1 membership=$2 node other
    "$program" certs ca --cluster test >/dev/null
    "$program" certs admin ops >/dev/null
    printf '%s\n' 'cluster = "test"' "seeds = [\"$(address 1)\", \"$(address 2)\", \"$(address 3)\"]" 'ca = "certs/ca.pem"' \
        'certificate = "certs/admin-ops.pem"' 'key = "certs/admin-ops.key"' >ops.toml
    for node in 1 2 3; do
        "$program" certs node "$node" >/dev/null
        {
            printf '%s\n' "listen = \"$(address "$node")\"" "data_dir = \"node-$node\"" 'cores = 1' 'pin = false' 'shards = 4' \
                '[tls]' "certificate = \"certs/node-$node.pem\"" "key = \"certs/node-$node.key\"" \
                '[memory]' 'budget = "16MiB"' 'policy = "no-evict"' '[journal]' 'segment = "2MiB"' '[limits]' 'max_value = "16KiB"' \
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

# start PROGRAM NODE
start() {
    : >"node-$2.log"
    "$1" serve --config "node-$2.toml" >>"node-$2.log" 2>&1 &
    pids[$2]=$!
    wait_for "node $2 to start" grep -q ' serving ' "node-$2.log"
}

# stop SIGNAL NODE...
stop() {
    local signal=$1 node
    shift
    for node; do kill "-$signal" "${pids[$node]}" 2>/dev/null || true; done
    for node; do
        wait "${pids[$node]}" 2>/dev/null || true
        unset "pids[$node]"
    done
}

# is_whole PROGRAM: whether every node has a voting replica of every shard.
is_whole() {
    local node
    for node in 1 2 3; do
        [ "$("$1" stats --node "$node" --timeout 2s | grep -cE '\.shard\.[0-9]+\.votes 1$')" = 4 ] || return 1
    done
}

# form PROGRAM managed|fixed [redis]: starts three nodes and makes them a cluster.
form() {
    local node
    configure "$1" "$2"
    [ "${3:-}" != redis ] || listen_for_redis
    for node in 1 2 3; do start "$1" "$node"; done
    if [ "$2" = managed ]; then
        sed "s/^seeds = .*/seeds = [\"$(address 1)\"]/" ops.toml >first.toml
        "$1" cluster init --config first.toml >/dev/null
        "$1" cluster join "$(address 2)" "$(address 3)" --config first.toml --wait 60s >/dev/null 2>&1
    fi
    wait_for "all replicas" is_whole "$1"
}
