#!/bin/sh
# A node's preStop hook, which ends when the cluster can spare the node. A rolling update ignores the disruption budget, and waits only for
# pods with higher ordinals. The reservation outlasts the node's shutdown. The chart sets the variables in lower case.
: "${cluster:?}" "${domain:?}" "${wait_s:?}" "${reserve:?}"

# can_stop SEEDS OPTION...: asks with the node's own certificate.
can_stop() {
    seeds=$1
    shift
    generation cluster can-stop "$id" "$@" --config /dev/stdin <<EOF
cluster = "$cluster"
seeds = [$seeds]
ca = "/etc/generation/certs/ca.pem"
certificate = "$GENERATION_TLS_CERTIFICATE"
key = "$GENERATION_TLS_KEY"
EOF
}

# An uninstall deletes the Service. Only DNS's answer that there is no such name shows that, and a failed look-up does not.
is_uninstalled() { ! getent hosts "$domain." >/dev/null && can_stop "\"$domain.:7400\"" 2>&1 | grep -q 'Name or service not known'; }

id=$(cat "/etc/generation/certs/node-$NODE_ID.id")

deadline=$(($(date +%s) + wait_s)) failures=0
while [ "$(date +%s)" -lt $deadline ] && [ $failures -lt 5 ]; do
    # The pod's own name is in its hosts file, so it resolves without DNS.
    can_stop "\"$GENERATION_ADVERTISE\", \"$domain:7400\"" "--reserve=$reserve" --accept-unavoidable
    case $? in
    0 | 3) exit 0 ;;
    4) if is_uninstalled; then failures=$((failures + 1)); else failures=0; fi ;;
    *) failures=$((failures + 1)) ;;
    esac
    sleep 1
done
exit 1
