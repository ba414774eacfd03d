#!/bin/sh
# Succeeds once no member of the store has a pod beyond the first $nodes. It contacts nobody unless there are certificates for such pods.
# It fails an upgrade that would stop a member, which may be a mistake in the values. In a rollback it decommissions that member instead,
# because Helm leaves a rollback pending if its hook fails. The chart sets the variables in lower case.
: "${action:?}" "${cluster:?}" "${domain:?}" "${release:?}" "${nodes:?}" "${remaining:?}"
trap 'exit 143' TERM

# ask SEEDS ARGUMENT...: runs a subcommand of `generation cluster`.
ask() {
    seeds=$1
    shift
    generation cluster "$@" --config /dev/stdin 2>&1 <<EOF
cluster = "$cluster"
seeds = $seeds
ca = "/etc/generation/admin/ca.pem"
certificate = "/etc/generation/admin/admin.pem"
key = "/etc/generation/admin/admin.key"
EOF
}

fail() { echo "$@" && exit 1; }

# Decommissions the node $id, unless that would cost entries or replicas.
remove() {
    replication=$(ask "$remaining" config get replication) || fail "$replication"
    [ "$nodes" -ge "${replication#* }" ] || fail "$nodes nodes are too few for $replication"
    estimate=$(ask "$remaining" decommission "$id" --dry-run) || fail "$estimate"
    echo "$estimate" | grep -q 'evicts nothing' || fail "$estimate; to accept that, $advice, with --allow-eviction"
    # In the background, so that the trap need not wait for it.
    ask "$remaining" decommission "$id" --wait 24h &
    wait $! || exit 1
}

for certificate in /etc/generation/certs/node-*.pem; do
    pod=${certificate##*-} && pod=${pod%.pem}
    [ "$pod" -gt "$nodes" ] || continue
    id=$(cat "${certificate%.pem}.id")
    advice="run \`generation cluster decommission $id --wait 1h\` first"
    answer=$(ask "$remaining" can-stop "$id")
    case $? in
    # The cluster has no such node.
    3) ;;
    0 | 4) if [ "$action" = rollback ]; then remove; else fail "$release-$pod is node $id of the cluster: $advice"; fi ;;
    *)
        # A cluster that is down must not keep its repair from being rolled out, as long as that stops no member.
        ask "[\"$release-$pod.$domain.:7400\"]" can-stop "$id" --json | grep -q -e 'Name or service not known' -e not_initialised ||
            fail "$release-$pod may be node $id of the cluster, which does not answer: $answer"
        ;;
    esac
done
