#!/usr/bin/env bash
# Three hosts and their network, for the scripts that measure servers as they are deployed. Source it from the repository's root.
# tools/bench/README.md describes the network.
#
# It needs root, iproute2 and jq, and runs in network and mount namespaces of its own. The binaries are $GENERATION_BIN and
# $GENERATION_BENCH_BIN, or else the release builds. The nodes' files are in the directory $DISK, or else /var/tmp.
# shellcheck disable=SC2034 # The scripts that source this use its variables.

# shellcheck source=benches/lib/common.sh
source benches/lib/common.sh

benches=$PWD/benches network=192.0.2 nodes=(1 2 3) mtu=1500 round_trip=1ms

# With five CPUs, each node, the relay and the client have their own. With fewer, the nodes share the first, and the others the last.
mapfile -t cpus < <(awk '/^Cpus_allowed_list/ { for (i = split($2, ranges, ","); i; i--) {
    n = split(ranges[i], ends, "-"); for (cpu = ends[1]; cpu <= ends[n]; cpu++) print cpu } }' /proc/self/status | sort -n)
[ ${#cpus[@]} -ge 2 ] || refuse "the nodes and the client need a CPU each"
if [ ${#cpus[@]} -ge 5 ]; then
    server_cpus=("${cpus[@]:0:3}") relay_cpu=${cpus[-2]} layout='Each node, the relay and the client have a CPU of their own.'
else
    server_cpus=("${cpus[0]}") relay_cpu=${cpus[-1]} layout='The three nodes share one CPU, and the relay and the client another.'
fi
client_cpu=${cpus[-1]}

# enter_hosts SCRIPT ARGUMENT...: runs benches/SCRIPT again in new namespaces. There, it enters a scratch directory and connects the hosts.
enter_hosts() {
    local disk=${DISK:-/var/tmp}
    [ "$(id -u)" -eq 0 ] || refuse "network namespaces need root"
    need ip jq chrt python3
    need_disk "$disk"
    if [ -z "${DEPLOYED_INSIDE:-}" ]; then
        # A build may need the network.
        find_programs
        DEPLOYED_INSIDE=1 GENERATION_BIN=$generation GENERATION_BENCH_BIN=$harness exec unshare --net --mount "benches/$1" "${@:2}"
    fi
    enter "$1" "$disk"
    connect_hosts
}

# on NODE: prints the command that runs a program on the node's host and CPU.
on() { echo "ip netns exec host-$1 taskset -c ${server_cpus[($1 - 1) % ${#server_cpus[@]}]}"; }

# The clients are host 9, on a bridge with a veth pair to each node.
connect_hosts() {
    local node device priority=(chrt --fifo 1)
    # The harness polls without pause, so the relay is punctual beside it only if it preempts it.
    "${priority[@]}" true 2>/dev/null || { priority=(nice -n -20) && warn "the relay has no real-time priority here, so its delay may vary"; }
    start_server relay relaying "${priority[@]}" taskset -c "$relay_cpu" "$harness" relay --round-trip "$round_trip" "${nodes[@]/#/$network.}"
    ! grep -q '^warning: ' node-relay.log || warn "$(sed -n 's/^warning: //p' node-relay.log)"
    mount -t tmpfs tmpfs /run
    echo 0 >/proc/sys/net/ipv4/ip_forward
    ip link set lo up
    ip link add eth0 mtu "$mtu" up type bridge
    ip address add "$network.9/24" dev eth0
    for node in "${nodes[@]}"; do
        ip netns add "host-$node"
        ip link add "port-$node" mtu "$mtu" master eth0 up type veth peer name eth0 mtu "$mtu" netns "host-$node"
        ip link set "relay-$node" netns "host-$node"
        ip -n "host-$node" address add "$network.$node/24" dev eth0
        for device in lo eth0; do ip -n "host-$node" link set "$device" up; done
        ip -n "host-$node" link set "relay-$node" mtu "$mtu" up
    done
    route_through_relay
}

# Routes each node to the others through the relay, which also ends a partition. The routes turn TCP's delayed acknowledgements off:
# a replica of Valkey 9.1 leaves Nagle's algorithm on, so each would hold up a WAIT.
route_through_relay() {
    local node other
    for node in "${nodes[@]}"; do
        for other in "${nodes[@]}"; do
            [ "$other" = "$node" ] || ip -n "host-$node" route replace "$network.$other/32" dev "relay-$node" src "$network.$node" quickack 1
        done
    done
}

# partition NODE: cuts it off from the other nodes, but not from the clients. Their host forwards nothing, so it drops these packets, and
# the sender gets no error.
partition() {
    local other
    for other in "${nodes[@]}"; do
        [ "$other" != "$1" ] || continue
        ip -n "host-$1" route replace "$network.$other/32" via "$network.9"
        ip -n "host-$other" route replace "$network.$1/32" via "$network.9"
    done
}
