#!/usr/bin/env bash
# Starts Generation and its peers on the hosts of benches/lib/hosts.sh, and puts load on them. Source it from the repository's root.
# A server's process has its node's number as its name. Valkey needs valkey-server and valkey-cli with TLS.
# shellcheck disable=SC2034 # The scripts that source this use its variables.

# shellcheck source=benches/lib/hosts.sh
source benches/lib/hosts.sh

export GENERATION_CONFIG=bench/admin/client.toml
# The peers are those on the PATH, whose versions the tables name.
unset VALKEY_SERVER ETCD

# The memory of a node: Generation's option, and the setting of a Valkey Cluster or of memcached.
memory=(--memory 512MiB) peer_mib=512

# limit_memory MIB: gives each store's process that limit. The peers' settings do not cover their whole processes, so they get a margin.
limit_memory() { memory=(--memory-limit "${1}MiB") peer_mib=$(($1 - 16 - $1 / 32)); }

# Eight processes of an application. Each has one connection to a node for all its requests, or a pool of 32 that have one request each.
pipelined=(--connections 8 --max-in-flight 4096) pooled=(--connections 256 --max-in-flight 256)

# set_up OPTION...: writes the nodes' files. The other stores use their certificates and directories.
set_up() {
    rm -rf bench
    "$generation" setup --cluster bench "${memory[@]}" --set cores=1 --set data_dir=data "$@" "${nodes[@]/#/$network.}" >output 2>&1 ||
        fail "setup: $(cat output)"
}

# start_nodes FUNCTION OPTION...: starts every node with that function, and keeps both for `start_node`.
start_nodes() {
    local node
    starter=$1 server_options=("${@:2}")
    for node in "${nodes[@]}"; do start_node "$node"; done
}

# start_node NODE: starts a node of the last store, with the files that it has. An @ in an option stands for the node's number.
start_node() { under=$(on "$1") "$starter" "$1" "$PWD/bench/node-$1" "${server_options[@]//@/$1}"; }

# The functions for `start_nodes` take the node, its directory, and options.
generation_node() { start_alone "$generation" "$1" "$2/node.toml"; }

valkey_node() {
    mkdir -p "$2/data"
    start_server "$1" 'Ready to accept' run_peer valkey --bind "$network.$1" --requirepass secret --dir "$2/data" "${@:3}"
}

memcached_node() {
    launch "$1" run_peer memcached "$network.$1" "$peer_mib" "${@:3}"
    wait_for "memcached $1" bash -c ": >/dev/tcp/$network.$1/11211"
}

etcd_node() {
    local host=https://$network.$1
    launch "$1" run_peer etcd "n$1" "$2/data" "$host:2379" "$host:2380" --cert-file "$2/node.pem" --key-file "$2/node.key" \
        --peer-auto-tls "${@:3}"
}

# administer ARGUMENT...: runs a command of Generation's administrator.
administer() { "$generation" "$@" >output 2>&1 || fail "generation $*: $(cat output)"; }

# start_generation OPTION...: the options are those of `setup`.
start_generation() {
    set_up "$@"
    start_nodes generation_node
    administer cluster init --join-seeds --wait 1m
}

# Writes the file `password` for Generation's Redis clients.
create_token() { "$generation" access token create harness --role client --json | jq -er .token >password; }

# Valkey runs in its data directory, beside which the certificates are.
valkey_tls=(--tls-cert-file ../node.pem --tls-key-file ../node.key --tls-ca-cert-file ../ca.pem --tls-auth-clients no)

replicated_valkey_node() {
    if [ "$1" = 1 ]; then valkey_node "$@"; else valkey_node "$@" --replicaof "$network.1" 6379; fi
}

# start_valkey APPENDFSYNC OPTION...: starts a primary on node 1 and two replicas.
start_valkey() {
    set_up
    echo secret >password
    # The backlog and the buffers are large enough that a replica which falls behind needs no new copy.
    start_nodes replicated_valkey_node --port 0 --tls-port 6379 "${valkey_tls[@]}" --tls-replication yes --primaryauth secret \
        --repl-diskless-sync-delay 0 --repl-backlog-size 64mb --client-output-buffer-limit replica 512mb 256mb 60 \
        --appendonly yes --auto-aof-rewrite-min-size 256mb --appendfsync "$@"
    wait_for "Valkey's replicas" has_replicas
}

has_replicas() {
    [ "$(REDISCLI_AUTH=secret valkey-cli -h "$network.1" --tls --cacert bench/client/ca.pem info replication | grep -c state=online)" = 2 ]
}

# Starts a Sentinel beside each node of `start_valkey`. They give up a primary after a second, and call it db0 as Generation does.
start_sentinels() {
    local node own
    for node in "${nodes[@]}"; do
        own=$PWD/bench/node-$node
        printf '%s\n' "sentinel monitor db0 $network.1 6379 2" 'sentinel auth-pass db0 secret' 'sentinel down-after-milliseconds db0 1000' \
            'sentinel failover-timeout db0 3000' >"$own/sentinel.conf"
        under=$(on "$node") launch "sentinel-$node" run_peer sentinel "$own/sentinel.conf" --bind "$network.$node" \
            --requirepass secret --dir "$own/data" --port 0 --tls-port 26379 "${valkey_tls[@]}" --tls-replication yes
    done
    for node in "${nodes[@]}"; do wait_for "Sentinel $node" knows_all "$node"; done
}

# knows_all NODE: whether its Sentinel has found both replicas and both other Sentinels.
knows_all() { [ "$(grep -cE ' \+(slave|sentinel) ' "node-sentinel-$1.log")" -ge 4 ]; }

# start_valkey_masters OPTION...: starts a cluster without replicas. It is formed over the plaintext ports.
start_valkey_masters() {
    local masters=("${nodes[@]/#/$network.}")
    set_up
    echo secret >password
    start_nodes valkey_node --port 6379 --cluster-enabled yes --cluster-announce-ip "$network.@" --cluster-require-full-coverage no \
        --maxmemory "${peer_mib}mb" --maxmemory-policy allkeys-lru "$@"
    REDISCLI_AUTH=secret valkey-cli --cluster create "${masters[@]/%/:6379}" --cluster-yes >output 2>&1 || fail "Valkey's cluster: $(cat output)"
    wait_for "Valkey's cluster" all_masters_serve
}

all_masters_serve() {
    local node
    for node in "${nodes[@]}"; do
        [[ $(REDISCLI_AUTH=secret valkey-cli -h "$network.$node" cluster info) == *cluster_state:ok*cluster_slots_ok:16384* ]] || return 1
    done
}

start_etcd_members() {
    local node members=''
    set_up
    for node in "${nodes[@]}"; do members+=",n$node=https://$network.$node:2380"; done
    start_nodes etcd_node --initial-cluster "${members#,}"
    for node in "${nodes[@]}"; do wait_for "member $node of etcd" grep -q 'ready to serve client requests' "node-$node.log"; done
}

# addresses PORT: prints those of all nodes, with commas between them.
addresses() {
    local IFS=, hosts=("${nodes[@]/#/$network.}")
    echo "${hosts[*]/%/:$1}"
}

# start_store STORE OPTION...: starts it without data, and passes the options to `generation setup`, Valkey or memcached.
# Sets `label`, the harness's options `target` and `clients`, and `waits`, which says whether reads and writes wait for another node.
start_store() {
    local tls=(--ca bench/client/ca.pem) resp=(--target redis --password-file password)
    target=(--target generation-client --config bench/client/client.toml) clients=("${pipelined[@]}") waits='{}'
    case $1 in
    native | ttl | near)
        label='Generation, native client' waits='{"put": true}'
        start_generation --evict --set cluster.lease_reads=true "${@:2}"
        ;;&
    ttl) label+=' with TTLs' target+=(--ttl 1h) ;;
    near) label='Generation, get_or_load with the near cache' target+=(--get-or-load --near-cache 64 --reads stale:1s) ;;
    rounds)
        label='Generation, native client without leases' waits='{"get": true, "put": true}'
        start_generation --evict "${@:2}"
        ;;
    redis)
        label='Generation, Redis clients' waits='{"get": true, "put": true}' clients=("${pooled[@]}")
        target=("${resp[@]}" --addr "$network.1:6379" "${tls[@]}")
        start_generation --as-redis "${@:2}"
        create_token
        ;;
    valkey-sync)
        # WAIT blocks its connection, so these clients cannot pipeline.
        label='Valkey, synced and with WAIT 1' waits='{"put": true}' clients=("${pooled[@]}")
        target=("${resp[@]}" --addr "$network.1:6379" "${tls[@]}" --wait-for-replica)
        start_valkey always "${@:2}"
        ;;
    valkey)
        label='Valkey, asynchronous' target=("${resp[@]}" --addr "$network.1:6379" "${tls[@]}")
        start_valkey everysec "${@:2}"
        ;;
    etcd)
        label=etcd waits='{"get": true, "put": true}' target=(--target etcd --addr "$(addresses 2379)" "${tls[@]}")
        start_etcd_members
        ;;
    cache)
        label='Generation, --as-cache'
        start_generation --as-cache "${@:2}"
        ;;
    masters-tls)
        label='Valkey Cluster with TLS' target=("${resp[@]}" --cluster --addr "$network.1:6380" "${tls[@]}")
        start_valkey_masters --tls-port 6380 "${valkey_tls[@]}" "${@:2}"
        ;;
    masters-plain)
        label='Valkey Cluster without TLS' target=("${resp[@]}" --cluster --addr "$network.1:6379")
        start_valkey_masters "${@:2}"
        ;;
    memcached-tls)
        label='memcached with TLS' target=(--target memcached --addr "$(addresses 11211)" "${tls[@]}")
        set_up
        start_nodes memcached_node -Z -o ssl_chain_cert=bench/node-@/node.pem,ssl_key=bench/node-@/node.key "${@:2}"
        ;;
    memcached-plain)
        label='memcached without TLS' target=(--target memcached --addr "$(addresses 11211)")
        start_nodes memcached_node "${@:2}"
        ;;
    esac
}

stop_store() { stop KILL "${nodes[@]}" "${nodes[@]/#/sentinel-}"; }

# key_count VALUE_BYTES: prints $KEYS, or else 20,000 or as many as have 64 MB, which load quickly.
key_count() { echo "${KEYS:-$(($1 > 3200 ? 64000000 / $1 : 20000))}"; }

# run_harness OPTION...: loads the last store, and leaves the report in run.json. Exit code 1 is a finding, which is in the report.
run_harness() {
    local node servers=''
    for node in "${nodes[@]}"; do servers+=,${pids[$node]}; done
    rm -f run.json
    taskset -c "$client_cpu" "$harness" run "${target[@]}" "$@" --server-pid "${servers#,}" --reconnect-for 0s --json run.json --quiet >output 2>&1 ||
        [ $? -eq 1 ] || fail "$label: $(cat output)"
    jq -e .environment.optimised run.json >/dev/null || warn "the harness was built without optimisation"
}

# run_mix VALUE_BYTES OPTION...: the same with nine reads to a write, and keys that follow Zipf's law.
run_mix() { run_harness --mix get=90,put=10 --distribution zipf:0.99 --keys "$(key_count "$1")" --value-size "$@"; }
