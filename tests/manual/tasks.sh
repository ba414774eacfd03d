#!/usr/bin/env bash
# Sourced by shell-examples and operator-tasks: runs the pages of docs/operations word for word, on nodes of this machine.
#
# A page names its inputs in a block of assignments. It gets values for those and no others, so it cannot depend on an earlier page. `ssh`
# and `scp` are functions that act on the directory host-ID, which stands for a host's file system. The caller defines:
#   host_of ID           prints the host's name
#   run_node ID          replaces the subshell with the node, from host-ID/etc/generation/node.toml and on host-ID/var/lib/generation
#   renumber_hosts       gives the hosts other addresses, if it can
#   run_block NAME FILE  sources the file

task_pages=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../../docs/operations")
declare -A pids=()
# The host of each member, by its id.
members=()
next_id=1

start_node() {
    [ -z "${pids[$1]:-}" ] || return 0
    : >"node-$1.log"
    (
        set -a
        # shellcheck disable=SC1090 # A page writes it.
        source "host-$1/etc/default/generation"
        GENERATION_CORES=1 GENERATION_PIN=false run_node "$1"
    ) 2>>"node-$1.log" &
    pids[$1]=$!
    until grep -q serving "node-$1.log"; do
        kill -0 "${pids[$1]}"
        sleep 0.1
    done
}

# stop_node ID [SIGNAL]
stop_node() {
    kill -s "${2:-TERM}" "${pids[$1]}"
    wait "${pids[$1]}" || true
    unset "pids[$1]"
}

id_of() {
    local id
    for ((id = 1; id < next_id; id++)); do
        [ "$(host_of "$id")" != "$1" ] || { echo "$id" && return; }
    done
    echo "there is no host $1" >&2
    return 1
}

# scp -rp DIRECTORY HOST:
scp() {
    local id
    id=$(id_of "${3%:}")
    mkdir -p "host-$id"/etc/{default,generation} "host-$id/var/lib"
    touch "host-$id/etc/default/generation"
    cp "$1" "$2" "host-$id"
}

# ssh -t HOST COMMAND...
ssh() {
    local id command=${*:3}
    id=$(id_of "$2")
    case $command in
    "sudo node-$id/install")
        cp -p "host-$id/node-$id"/*.{pem,key,keys} "host-$id/etc/generation"
        [ -e "host-$id/etc/generation/node.toml" ] || cp -p "host-$id/node-$id/node.toml" "host-$id/etc/generation"
        start_node "$id"
        ;;
    'sudo systemctl start generation') start_node "$id" ;;
    'sudo systemctl stop generation' | 'sudo systemctl disable --now generation') stop_node "$id" ;;
    'sudo systemctl restart generation')
        stop_node "$id"
        start_node "$id"
        ;;
    'sudo sed '* | 'sudo generation '* | 'echo '*' | sudo tee '*)
        bash -ec "$(sed -E "s/sudo //; s# /(etc|var)/# host-$id/\1/#g" <<<"$command")"
        ;;
    *) echo "tests/manual/tasks.sh has no stand-in for: $command" >&2 && return 1 ;;
    esac
}

add_member() {
    new_id=$((next_id++))
    new_host=$(host_of "$new_id")
    members[new_id]=$new_host new_nodes[new_id]=$new_host
}

# prepare_task TASK: causes what the page is for, and sets every input. `members` becomes what the page must leave.
# shellcheck disable=SC2034 # The pages use them.
prepare_task() {
    local ids=("${!members[@]}") other
    id=${ids[1]:-1}
    case $1 in
    set-up) for _ in 1 2 3; do add_member; done ;;
    add-node) add_member ;;
    upgrade) format=$(generation cluster config get format --timeout 1m | cut -d ' ' -f 2) ;;
    node-down) stop_node "$id" KILL ;;
    lost-disk) stop_node "$id" KILL && rm -r "host-$id/var/lib/generation" ;;
    replace-node) stop_node "$id" KILL && unset "members[id]" && add_member ;;
    remove-node) id=${ids[2]} && unset "members[id]" ;;
    lost-majority)
        id=${ids[0]}
        for other in "${ids[@]:1}"; do stop_node "$other" KILL && unset "members[other]"; done
        add_member && add_member
        ;;
    esac
    host=$(host_of "$id")
    for other in "${!members[@]}"; do nodes[other]=${members[other]}; done
}

# run_task TASK: runs docs/operations/TASK.md, after the tasks that give it a cluster to work on.
run_task() {
    [ "$1" = set-up ] || [ ${#members[@]} -gt 0 ] || run_task set-up
    [ "$1" != remove-node ] || [ ${#members[@]} -gt 3 ] || run_task add-node
    # shellcheck disable=SC2034 # The pages use them.
    local id host new_id new_host format nodes=() new_nodes=() input block
    prepare_task "$1"
    for input in id host new_id new_host format nodes new_nodes; do
        grep -qE "^([a-z_]+=[^ ]+ )?$input=" "$task_pages/$1.md" || unset "$input"
    done
    rm -rf blocks && mkdir blocks
    awk '/^```/ { run = $0 == "```sh"; file = sprintf("blocks/%03d", NR); next } run { print >file }' "$task_pages/$1.md"
    for block in blocks/*; do
        [ "$1" != addresses ] || [ ${#pids[@]} -gt 0 ] || renumber_hosts
        if grep -q 'backup restore' "$block"; then generation kv delete greeting --timeout 1m; fi
        # A loop that gives up, or a guard that fails, is a failure here.
        sed -i -e 's/ || break$//' -e 's/ &&$//' "$block"
        # shellcheck disable=SC2016 # The block expands them.
        sed -i -E 's/(.*) # exits with ([0-9]+)$/code=0; \1 || code=$?; [ "$code" -eq \2 ]/' "$block"
        run_block "docs/operations/$1.md:$((10#${block#blocks/}))" "$block"
    done
    [ "$(printf '%s\n' "${!pids[@]}" | sort -n | xargs)" = "${!members[*]}" ]
    until generation kv get greeting >greeting.txt; do
        [ $? -eq 5 ]
        sleep 1
    done
    [ "$(<greeting.txt)" = hello ]
}
