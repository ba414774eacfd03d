# shellcheck shell=bash
# Shared by the packaging tests. They need root, and change nothing on the machine: see `enter_sandbox`.

binary=$(realpath -m "${GENERATION_BIN:-${CARGO_TARGET_DIR:-target}/debug/generation}")
passed=0

# enter_sandbox ARGUMENT...: runs the calling script again with its own mounts, network and processes, in which /etc, /usr and /var are
# overlays in memory. There the function returns, and `work` is a scratch directory.
enter_sandbox() {
    [ -n "${IN_SANDBOX:-}" ] || IN_SANDBOX=1 exec unshare --mount --net --pid --fork --kill-child --mount-proc "tests/packaging/${0##*/}" "$@"
    mount -t tmpfs -o mode=755 none /run
    local directory
    for directory in etc usr var; do
        mkdir -p "/run/overlay/$directory"/{upper,work}
        mount -t overlay none -o "lowerdir=/$directory,upperdir=/run/overlay/$directory/upper,workdir=/run/overlay/$directory/work" "/$directory"
    done
    ip link set lo up
    work=/run/work
    mkdir $work
    trap '[ $? -eq 0 ] || tail -v -n 20 "$work"/*.log' EXIT
}

# check WHAT COMMAND...: ends the test unless the command succeeds.
check() {
    local what=$1
    shift
    if "$@" >"$work/check.log" 2>&1; then
        echo "ok      $what"
        passed=$((passed + 1))
    else
        echo "FAILED  $what"
        exit 1
    fi
}

# eventually COMMAND...: repeats it for up to two minutes, until it succeeds.
eventually() {
    local until=$((SECONDS + 120))
    until "$@"; do
        [ $SECONDS -lt $until ] || return 1
        sleep 0.2
    done
}

# says PATTERN COMMAND...: whether the command succeeds and prints the pattern.
says() {
    local pattern=$1 output
    shift
    output=$("$@" 2>&1) && grep -qE -- "$pattern" <<<"$output" && return
    echo "$output"
    return 1
}
