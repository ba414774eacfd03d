#!/usr/bin/env bash
# Sourced by tests/run: tells whether a stage's own files have changed since it last passed. CI has a fresh clone and no base to compare
# it with, so this goes by content: .ci/passed holds a digest for each stage.

digests=.ci/passed

# The files of a stage: its tests, and the code that it chiefly tests.
declare -A inputs=(
    [console]='src/http src/health tests/console tests/nginx'
    [containers]='src/cli/src/cluster src/cli/src/setup src/host/src/config src/http/src/health.rs src/server/src
        tools/packaging/docker tools/packaging/helm tools/monitoring/alerts.yml tests/packaging'
    [libraries]='src/redis/src/topology.rs src/commands/src/command.rs src/commands/src/command src/redis/src/gateway.rs src/redis/src/gateway
        src/node/src/frontend/redis.rs src/node/src/frontend/redis docs/discovery.md
        tests/libraries tests/redis/harness.py tests/nodes.py tests/unittests.py'
    [monitoring]='src/http/src/metrics.rs src/http/src/metrics src/node/src/service/observe.rs src/node/src/service/observe
        tools/monitoring tests/monitoring tests/nodes.sh'
    [s3]='src/backup src/server/tests/cluster/backups/servers.rs tests/kit/src/s3.rs'
    [test-timed]='src/client/src src/node/src/cluster src/peers/src src/placement/src src/raft/src tools/cluster tools/launch'
)

# digest STAGE: prints the digest of the workspace's version, and of the names and contents of the stage's files in the working tree,
# whether they are committed or not. The version makes every stage due for a release.
digest() {
    local paths path file
    read -r -d '' -a paths <<<"${inputs[$1]}"
    for path in "${paths[@]}"; do
        [ -e "$path" ] || { echo "$path is gone: update the files of the stage $1 in tests/digests.sh" >&2 && return 1; }
    done
    {
        grep '^version = ' Cargo.toml
        git ls-files -z --cached --others --exclude-standard -- "${paths[@]}" | LC_ALL=C sort -zu |
            while IFS= read -r -d '' file; do [ ! -f "$file" ] || sha256sum "$file"; done
    } | sha256sum | cut -c 1-32
}

# has_passed STAGE DIGEST
has_passed() { grep -qsxF "$1 $2" "$digests"; }

# record STAGE DIGEST
record() {
    local text
    text=$(grep -s '^#' "$digests"; { grep -sv -e '^#' -e "^$1 " "$digests"; echo "$1 $2"; } | LC_ALL=C sort)
    echo "$text" >"$digests"
}
