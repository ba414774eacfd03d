#!/usr/bin/env bash
# The steps that the `create` scripts share. A script sets `network` and sources this file, which takes the script's first argument as the
# release's `program`, sets `here` to the script's directory, and changes to a scratch directory.

here=$(cd "$(dirname "$0")" && pwd)
program=$(realpath "${1:?usage: create PROGRAM}")
# shellcheck source=tests/lib/nodes.sh
. "$here/../../../lib/nodes.sh"
scratch "${TMPDIR:-/tmp}/fixture"

queries=(DBSIZE 'SELECT 2' DBSIZE)

# import PREFIX COUNT [OPTION...]: writes strings to database 0.
import() { seq "$2" | sed "s/.*/{\"key\":\"$1:&\",\"value\":\"value & of $1\"}/" | "$program" kv import - "${@:3}"; }

# run NODE COMMAND...: sends Redis commands, none of which may be refused.
run() {
    redis "$@" >replies
    ! grep '^-[A-Z]' replies || fail "a command was refused"
}

# write PREFIX COUNT [NODE]: writes strings to database 0 and collections to database 2, and adds the queries that read the collections.
write() {
    import "$1" "$2" --exactly-once
    run "${3:-1}" 'SELECT 2' "HSET $1:hash:"{1..8}" field $1" "RPUSH $1:list a b c" "XADD $1:stream 1-1 job a"
    queries+=("HGET $1:hash:"{1..8}" field" "LRANGE $1:list 0 -1" "XRANGE $1:stream - +")
}

# write_around_snapshot: leaves some writes in the snapshots, and some only in the log.
write_around_snapshot() {
    write snapshot 30
    "$program" snapshot now
    write log 20
}

# record NODE: stores the entries of database 0, and the replies to `queries`.
record() {
    printf '%s\n' "${queries[@]}" >"$here/queries.redis"
    run "$1" "${queries[@]}"
    cp replies "$here/replies.txt"
    "$program" kv entries --json --timeout 1m | sed -E 's/"(ttl_ms|index|consistency|session_token)":("[^"]*"|[0-9]+|null),?//g; s/,}/}/' |
        LC_ALL=C sort >"$here/entries.ndjson"
}

# pack: kills the nodes, and stores their directories and configuration files.
pack() {
    stop KILL
    tar --create --gzip --owner=0 --group=0 --file "$here/cluster.tar.gz" node-[123] node-[123].toml ops.toml
}

# start_standalone CORES: starts node 1 without a cluster.
start_standalone() {
    configure "$program" managed
    sed -i -e '/^\[cluster\]/,$d' -e "s/^cores = .*/cores = $1/" node-1.toml
    listen_for_redis
    rm node-[23].toml
    sed -i "s/^seeds = .*/seeds = [\"$(address 1)\"]/" ops.toml
    start "$program" 1
    wait_for "the shards" "$program" kv entries
}

# create_cache: stores the directories of a cache that has settings, an access policy and entries.
create_cache() {
    local node
    policy=s3-fifo configure "$program" managed
    sed -i '1i durability = "cache"' node-[123].toml
    listen_for_redis
    for node in 1 2 3; do start "$program" "$node"; done
    bootstrap "$program"
    "$program" cluster config set moves_total 7
    "$program" database set 2 --quota 1MiB
    "$program" access role set fixture --grant read@2
    import lost 20
    pack
}

# create_split FAILPOINT: stores a cluster that was killed at that failpoint of a split. Only the simulator can arm a failpoint, so gdb
# stops the node there. That needs a build for x86-64 with the profile `dev`.
create_split() {
    local symbol prefix node
    # This is the node crate's copy of the inlined function. The other one is called too often for a conditional breakpoint.
    symbol=$(nm "$program" | grep -oE '\w+7runtime7ambient4pass\w+generation_node$')
    # The length and the first eight bytes identify the name.
    prefix=$(printf %s "${1:0:8}" | od -An -td8)
    printf '%s\n' 'set language c' "break *$symbol if \$rsi == ${#1} && *(long *) \$rdi == $prefix" run >stop.gdb
    form "$program" managed redis
    write_around_snapshot
    record 1
    stop TERM
    for node in 1 2 3; do under='gdb --batch --command stop.gdb --args' start "$program" "$node"; done
    wait_for "a cluster that can split" "$program" cluster split --to 5 --dry-run
    wait_for "all replicas" is_whole "$program"
    "$program" cluster split --to 5 --timeout 30s
    # At the breakpoint gdb kills its node and ends. The others are killed before they elect a leader.
    wait -n "${pids[@]}" || true
    stop KILL
    grep -q 'hit Breakpoint' node-*.log || fail "no node has reached $1"
    pack
}
