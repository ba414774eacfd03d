#!/usr/bin/env bash
# Sourced by tests/run: tells whether a stage's own files have changed since it last passed. CI has a fresh clone and no base to compare
# it with, so this goes by content: .ci/passed holds a digest for each stage.

digests=.ci/passed

# The files of a stage: its tests, and the part of the product that only it tests.
declare -A inputs=(
    [console]='src/http/console src/http/src/console.rs src/http/src/console tests/console tests/nginx'
    [containers]='tools/packaging/docker tools/packaging/helm tools/monitoring/alerts.yml tests/packaging'
    [libraries]='src/redis/src/topology.rs src/redis/src/command/tips.rs src/redis/src/gateway/discovery.rs src/redis/src/gateway/view.rs
        src/redis/src/gateway/events.rs src/redis/src/gateway/dispatch/cluster.rs src/redis/src/gateway/dispatch/configure.rs
        src/redis/src/gateway/dispatch/handshake.rs src/redis/src/gateway/dispatch/legacy.rs src/redis/src/gateway/dispatch/role.rs
        src/redis/src/gateway/dispatch/sentinel.rs src/node/src/frontend/redis/directory.rs docs/discovery.md tests/libraries'
    [monitoring]='src/http/src/metrics.rs src/http/src/metrics tools/monitoring tests/monitoring tests/nodes.sh'
    [s3]='src/backup/src/destination.rs src/backup/src/destination/common.rs src/backup/src/destination/s3.rs src/backup/src/destination/s3
        src/backup/tests/destinations src/server/tests/cluster/backups/servers.rs tests/kit/src/s3.rs'
    [test-timed]='tools/cluster'
)

# digest STAGE: prints the digest of the names and contents of its files in the working tree, whether they are committed or not.
digest() {
    local paths path file
    read -r -d '' -a paths <<<"${inputs[$1]}"
    for path in "${paths[@]}"; do
        [ -e "$path" ] || { echo "$path is gone: update the files of the stage $1 in tests/digests.sh" >&2 && return 1; }
    done
    git ls-files -z --cached --others --exclude-standard -- "${paths[@]}" | LC_ALL=C sort -zu |
        while IFS= read -r -d '' file; do [ ! -f "$file" ] || sha256sum "$file"; done | sha256sum | cut -c 1-32
}

# has_passed STAGE DIGEST
has_passed() { grep -qsxF "$1 $2" "$digests"; }

# record STAGE DIGEST
record() {
    local text
    text=$(grep -s '^#' "$digests"; { grep -sv -e '^#' -e "^$1 " "$digests"; echo "$1 $2"; } | LC_ALL=C sort)
    echo "$text" >"$digests"
}
