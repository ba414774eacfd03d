#!/usr/bin/env bash
# Sourced by tests/run: finds or installs the programs that stages need. Downloads go to the directory $logs, which the caller sets.

: "${logs:?}"

# need COMMAND PACKAGE: makes sure that COMMAND is there.
missing=()
need() { command -v "$1" >/dev/null || missing+=("$2"); }

# need_version NAME LEAST COMMAND...: notes NAME unless the command prints at least that version. Debian's packages of these are older.
outdated=()
need_version() {
    local found
    found=$("${@:3}" 2>&1 | grep -oE '[0-9]+(\.[0-9]+)+' | head -n 1)
    printf '%s\n' "$2" "$found" | sort --check=quiet --version-sort || outdated+=("$1 $2 (found: ${found:-none})")
}
need_python() { need_version Python "$(<.python-version)" python3 --version; }
need_node() { need_version Node.js 26 node --version; }

# Fails, and says what to install, if anything is missing.
name_missing() {
    [ ${#missing[@]} -eq 0 ] && return 0
    echo "tests/run needs: ${missing[*]}. Install them, on Debian with: sudo apt-get install ${missing[*]}" >&2
    return 1
}

install_missing() {
    if [ ${#outdated[@]} -gt 0 ]; then
        printf 'tests/run needs at least %s on the PATH.\n' "${outdated[@]}" >&2
        return 1
    fi
    [ ${#missing[@]} -eq 0 ] && return 0
    if [ "$(id -u)" -ne 0 ] || ! command -v apt-get >/dev/null; then
        name_missing
        return 1
    fi
    echo "installing ${missing[*]}"
    local apt=(env DEBIAN_FRONTEND=noninteractive apt-get -qq -o DPkg::Lock::Timeout=300)
    if ! { "${apt[@]}" update && "${apt[@]}" install -y --no-install-recommends "${missing[@]}"; } >"$logs/apt.log" 2>&1; then
        tail -n 20 "$logs/apt.log" >&2
        echo "could not install ${missing[*]}; the whole output is in $logs/apt.log" >&2
        return 1
    fi
}

# A nightly toolchain that can build the project lacks at most the components; none is installed or updated for Miri alone.
has_miri() {
    local outdated=()
    need_version Rust "$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)" cargo +nightly --version
    [ ${#outdated[@]} -eq 0 ] || return 1
    cargo +nightly miri --version >/dev/null 2>&1 ||
        rustup component add --toolchain nightly miri rust-src >/dev/null 2>&1
}

# Installs a cross compiler, an emulator and Rust's standard library for aarch64.
prepare_aarch64() {
    local target=aarch64-unknown-linux-gnu
    need aarch64-linux-gnu-gcc gcc-aarch64-linux-gnu && need qemu-aarch64 qemu-user
    [ -e /usr/aarch64-linux-gnu/lib/crt1.o ] || missing+=(libc6-dev-arm64-cross)
    install_missing || return 1
    [ -d "$(rustc --print target-libdir --target "$target")" ] || rustup target add "$target" >"$logs/rustup.log" 2>&1
}

# The tests start servers of their own. Debian keeps the programs off the PATH.
has_postgres() { compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null || command -v initdb >/dev/null; }

# Debian's package creates and starts a system cluster, unless the configuration of postgresql-common says otherwise.
install_postgres() {
    local settings=/etc/postgresql-common/createcluster.d/generation-tests.conf status=0
    if [ "$(id -u)" -eq 0 ] && command -v apt-get >/dev/null; then
        mkdir -p "${settings%/*}" && echo 'create_main_cluster = false' >"$settings"
    fi
    missing=(postgresql)
    install_missing || status=$?
    rm -f "$settings"
    return "$status"
}

# find_conda PROGRAM VERSION: puts the program on the PATH, from conda-forge's package of that name unless it is there.
find_conda() {
    command -v "$1" >/dev/null && return 0
    local prefix
    prefix=$(realpath "$logs")/$1-$2
    if [ ! -x "$prefix/bin/$1" ]; then
        command -v micromamba >/dev/null || return 1
        echo "installing $1"
        rm -rf "$prefix"
        timeout 600 micromamba create -y -p "$prefix" -c conda-forge "$1=$2" >"$logs/micromamba.log" 2>&1 || {
            tail -n 20 "$logs/micromamba.log" >&2
            return 1
        }
    fi
    PATH=$PATH:$prefix/bin
}

# Sets WEED to the program of SeaweedFS, the S3 server of the tests.
find_weed() {
    local prefix=$logs/seaweedfs
    WEED=${WEED:-$(command -v weed)}
    if [ -z "$WEED" ]; then
        if [ ! -x "$prefix/bin/weed" ]; then
            command -v micromamba >/dev/null || return 1
            echo "installing seaweedfs"
            rm -rf "$prefix"
            timeout 600 micromamba create -y -p "$(realpath "$logs")/seaweedfs" -c conda-forge seaweedfs >"$logs/micromamba.log" 2>&1 || {
                tail -n 20 "$logs/micromamba.log" >&2
                return 1
            }
        fi
        WEED=$prefix/bin/weed
    fi
    # The server runs in a directory of its own.
    [[ $WEED != */* ]] || WEED=$(realpath -m "$WEED")
    export WEED
}

# Sets VALKEY_SERVER to the server that the Redis listener is compared with. Debian's lacks some of the commands.
find_valkey() {
    local prefix
    prefix=$(realpath "$logs")/valkey
    if [ -z "${VALKEY_SERVER:-}" ] && [[ $(valkey-server --version 2>/dev/null) =~ v=(9|[1-9][0-9])\. ]]; then
        VALKEY_SERVER=$(command -v valkey-server)
    elif [ -z "${VALKEY_SERVER:-}" ]; then
        if [ ! -x "$prefix/bin/valkey-server" ]; then
            command -v micromamba >/dev/null || return 1
            echo "installing valkey-server"
            rm -rf "$prefix"
            timeout 600 micromamba create -y -p "$prefix" -c conda-forge 'valkey-server=9.1' >"$logs/micromamba.log" 2>&1 || {
                tail -n 20 "$logs/micromamba.log" >&2
                return 1
            }
        fi
        VALKEY_SERVER=$prefix/bin/valkey-server
    fi
    [[ $VALKEY_SERVER != */* ]] || VALKEY_SERVER=$(realpath -m "$VALKEY_SERVER")
    export VALKEY_SERVER
}

# Sets REDIS_SERVERS to the releases of Redis that imports and exports are tested with beside Valkey, with colons between them.
find_redis_servers() {
    local release prefix found=
    [ -z "${REDIS_SERVERS:-}" ] || return 0
    command -v micromamba >/dev/null || return 1
    for release in 6.2 7.2 7.4 8.8; do
        prefix=$(realpath "$logs")/redis-$release
        if [ ! -x "$prefix/bin/redis-server" ]; then
            echo "installing redis-server $release"
            rm -rf "$prefix"
            timeout 600 micromamba create -y -p "$prefix" -c conda-forge "redis-server=$release" >"$logs/micromamba.log" 2>&1 || {
                tail -n 20 "$logs/micromamba.log" >&2
                return 1
            }
        fi
        found+=${found:+:}$prefix/bin/redis-server
    done
    export REDIS_SERVERS=$found
}

# The clients of tests/redis/test_languages.py, with their interpreter and compiler.
need_redis_libraries() {
    need php php-cli
    need go golang-go
    php -m 2>/dev/null | grep -qx redis || missing+=(php-redis)
    [ -d /usr/share/php/Predis ] || missing+=(php-predis)
    [ -d /usr/share/gocode/src/gopkg.in/redis.v5 ] || missing+=(golang-gopkg-redis.v5-dev)
}

# Sets PGBOUNCER. Debian's package is only unpacked, because installing it starts a system service.
find_pgbouncer() {
    local prefix
    prefix=$(realpath "$logs")/pgbouncer
    export PGBOUNCER=${PGBOUNCER:-$(command -v pgbouncer || echo "$prefix/usr/sbin/pgbouncer")}
    "$PGBOUNCER" --version >/dev/null 2>&1 && return 0
    command -v apt-get >/dev/null && mkdir -p "$prefix" || return 1
    (cd "$prefix" && apt-get -qq download pgbouncer && dpkg -x ./pgbouncer_*.deb .) >"$logs/apt.log" 2>&1 || return 1
    mapfile -t missing < <(dpkg -f "$prefix"/pgbouncer_*.deb Depends | grep -oE 'lib(event|c-?ares)[^ ,]*')
    install_missing
}

# Sets REDIS_EXPORTER. Debian's package is only unpacked, because installing it starts a system service.
find_redis_exporter() {
    local prefix program=prometheus-redis-exporter
    prefix=$(realpath "$logs")/redis-exporter
    REDIS_EXPORTER=${REDIS_EXPORTER:-$(command -v "$program" || echo "$prefix/usr/bin/$program")}
    if [ ! -x "$REDIS_EXPORTER" ]; then
        command -v apt-get >/dev/null && mkdir -p "$prefix" || return 1
        (cd "$prefix" && { apt-get -qq download "$program" || { apt-get -qq update && apt-get -qq download "$program"; }; } &&
            dpkg -x ./"$program"_*.deb .) >"$logs/apt.log" 2>&1 || return 1
    fi
    export REDIS_EXPORTER
}

# Sets NGINX_BIN. Debian's package is only unpacked, because installing it starts a system service.
find_nginx() {
    local prefix
    prefix=$(realpath "$logs")/nginx
    export NGINX_BIN=${NGINX_BIN:-$(command -v nginx || echo "$prefix/usr/sbin/nginx")}
    "$NGINX_BIN" -v >/dev/null 2>&1 && return 0
    command -v apt-get >/dev/null && mkdir -p "$prefix" || return 1
    echo "unpacking nginx"
    (cd "$prefix" && { apt-get -qq download nginx || { apt-get -qq update && apt-get -qq download nginx; }; } &&
        dpkg -x ./nginx_*.deb . && "$NGINX_BIN" -v) >"$logs/apt.log" 2>&1
}

# Sets HAPROXY_BIN. Debian's package is only unpacked, because installing it starts a system service.
find_haproxy() {
    local prefix
    prefix=$(realpath "$logs")/haproxy
    export HAPROXY_BIN=${HAPROXY_BIN:-$(command -v haproxy || echo "$prefix/usr/sbin/haproxy")}
    "$HAPROXY_BIN" -v >/dev/null 2>&1 && return 0
    command -v apt-get >/dev/null && mkdir -p "$prefix" || return 1
    echo "unpacking haproxy"
    (cd "$prefix" && { apt-get -qq download haproxy || { apt-get -qq update && apt-get -qq download haproxy; }; } &&
        dpkg -x ./haproxy_*.deb .) >"$logs/apt.log" 2>&1 || return 1
    mapfile -t missing < <(dpkg -f "$prefix"/haproxy_*.deb Depends | grep -oE 'lib(lua|opentracing|jemalloc)[^ ,]*')
    install_missing
}

# Puts prometheus and promtool on the PATH. Debian's package is only unpacked, because installing it starts a system service.
find_prometheus() {
    command -v prometheus >/dev/null && command -v promtool >/dev/null && return 0
    local prefix
    prefix=$(realpath "$logs")/prometheus
    if [ ! -x "$prefix/usr/bin/promtool" ]; then
        command -v apt-get >/dev/null || return 1
        echo "unpacking prometheus"
        rm -rf "$prefix" && mkdir "$prefix" || return 1
        (cd "$prefix" && { apt-get -qq download prometheus || { apt-get -qq update && apt-get -qq download prometheus; }; } &&
            { apt-get -qq download promtool || true; } && for package in ./*.deb; do dpkg -x "$package" . || exit; done) >"$logs/apt.log" 2>&1 || {
            tail -n 20 "$logs/apt.log" >&2
            return 1
        }
    fi
    PATH=$PATH:$prefix/usr/bin
}

# prepare_packaging containers|deb: installs the tools of that stage. `packaging_path` prints a PATH with them.
prepare_packaging() {
    [ "$(id -u)" -eq 0 ] && unshare --mount --net --pid --fork true 2>/dev/null && grep -qw overlay /proc/filesystems || return 1
    missing=()
    need ip iproute2
    need curl curl
    if [ "$1" = deb ]; then
        need python3 python3
        need systemd-analyze systemd
        need dpkg-shlibdeps dpkg-dev
    else
        need_node && need_python
        find_prometheus || return 1
    fi
    local prefix
    prefix=$(realpath "$logs")/packaging
    install_missing && tests/packaging/install-tools "$1" "$prefix"
}

packaging_path() { echo "$(realpath "$logs")/packaging/python/bin:$PATH:$(realpath "$logs")/packaging/bin"; }

# Installs the programs of a Kubernetes into $logs/kubernetes/bin.
prepare_kubernetes() {
    need ip iproute2 && need nft nftables && need openssl openssl && need_python
    install_missing || return 1
    tests/packaging/install-tools kubernetes "$(realpath "$logs")/kubernetes" >"$logs/kubernetes-tools.log" 2>&1 || {
        tail -n 20 "$logs/kubernetes-tools.log" >&2
        return 1
    }
}
