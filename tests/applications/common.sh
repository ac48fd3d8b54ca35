# shellcheck shell=bash
# Shared by the scripts in this directory. Sourcing it starts the servers in a temporary directory, and stops them and
# all other background jobs when the script ends.
#
# Input:  the variables in README.md, and ATOLL_APP_TIMES (a file to which the CPU time of each phase is appended).
# Output: PGHOST, PGPORT, PGUSER, PGDATABASE and DATABASE_URL for an empty database on node 2, `ports` with the SQL port
#         of each node, and the directories `here`, `cache` and `work`. The last becomes the current directory. With a
#         single server, `ports` has its port three times.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
application=$(basename "$0" .sh)
atoll=$(realpath --canonicalize-missing "${ATOLL:-${CARGO_TARGET_DIR:-$here/../../target}/debug/atoll}")
setup=${ATOLL_APP_SETUP:-cluster}
first_port=${ATOLL_PORT:-25430}
cache=${ATOLL_APP_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/atoll/applications}/$application
case $setup in
cluster) ports=("$first_port" $((first_port + 1)) $((first_port + 2))) ;;
standalone | postgres) ports=("$first_port" "$first_port" "$first_port") ;;
*) echo "ATOLL_APP_SETUP must be cluster, standalone or postgres" >&2 && exit 1 ;;
esac
work=$(mktemp -d)
server_pids=()
current_phase=

export DO_NOT_TRACK=1 PIP_DISABLE_PIP_VERSION_CHECK=1 NPM_CONFIG_UPDATE_NOTIFIER=false
export PGHOST=127.0.0.1 PGPORT=${ports[1]} PGUSER=atoll PGDATABASE=app
export DATABASE_URL=postgresql://$PGUSER@$PGHOST:$PGPORT/$PGDATABASE

finish() {
    local status=$?
    local running
    if ((status == 0)); then
        end_phase || status=1
    fi
    if [[ $setup == postgres ]] && ((${#server_pids[@]})); then
        # Unlike SIGKILL, this also ends the backends and frees the shared memory.
        kill -QUIT "${server_pids[@]}" || true
        wait "${server_pids[@]}" || true
    fi
    running=$(jobs -p)
    disown -a
    xargs -r kill -9 <<<"$running" 2>/dev/null || true
    if ((status == 0)); then
        rm -rf "$work"
        echo "$application: passed"
    else
        echo "$application: FAILED, logs are in $work" >&2
    fi
    exit "$status"
}
trap finish EXIT
# Otherwise `finish` would see status 0 after a signal, and report success.
trap 'exit 1' HUP INT TERM

# Repeats a command until it succeeds, for at most two minutes.
eventually() {
    local deadline=$((SECONDS + 120))
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < deadline)) || { "$@"; return; }
        sleep 0.5
    done
}

# expect QUERY RESULT: checks the unaligned result of a query on node 3.
expect() {
    local result
    result=$(psql -XAt -p "${ports[2]}" -c "$1")
    [[ $result == "$2" ]] || { echo "$1 returned '$result' instead of '$2'" >&2 && return 1; }
}

# Prints the CPU time of a server in clock ticks, including that of its running and its exited child processes.
server_ticks() {
    # The server is read before and after its children. If it has reaped one in between, that one may have been missed
    # or counted twice, so the reading is repeated. The fields are numbered as if the name in parentheses were absent.
    local ticks=
    while [[ -z $ticks ]]; do
        [[ -e /proc/$1 ]] || { echo "the server with PID $1 has exited" >&2 && return 1; }
        ticks=$({ cat "/proc/$1/stat" /proc/[0-9]*/stat "/proc/$1/stat" 2>/dev/null || true; } | awk -v server="$1" '
            { sub(/\(.*\)/, "") }
            $3 == server { children += $13 + $14 + $15 + $16 }
            $1 == server { own = $13 + $14; exited = $15 + $16 }
            NR == 1 { exited_before = exited }
            END { if (own != "" && exited == exited_before) print own + exited + children }')
    done
    echo "$ticks"
}

# Prints the sum of the servers' CPU time.
cpu_milliseconds() {
    local total=0
    local pid ticks
    for pid in "${server_pids[@]}"; do
        ticks=$(server_ticks "$pid") || return 1
        total=$((total + ticks))
    done
    echo $((total * 1000 / $(getconf CLK_TCK)))
}

# Records the CPU time of the current phase, if there is one, and starts counting again.
end_phase() {
    local now
    now=$(cpu_milliseconds) || return 1
    if [[ $current_phase ]]; then
        echo "$application $current_phase $setup $((now - phase_started))" >>"${ATOLL_APP_TIMES:-/dev/null}" || return 1
    fi
    phase_started=$now
}

# phase WORD: starts a phase, which lasts until the next one or the end of the script.
phase() {
    end_phase
    current_phase=$1
    echo "$application: phase $1"
}

# Installs Python packages, and puts their environment on the PATH.
install_python() {
    [[ -d $cache/venv ]] || python3 -m venv "$cache/venv"
    PATH=$cache/venv/bin:$PATH
    pip install --quiet "$@"
}

# Installs npm packages for the programs in `work`.
install_node() {
    npm install --silent --no-audit --no-fund --prefix "$cache" "$@"
    ln -sfn "$cache/node_modules" "$work/node_modules"
    PATH=$cache/node_modules/.bin:$PATH
}

# start_atoll INDEX [FLAG...]
start_atoll() {
    local port=${ports[$1]}
    local name=node$(($1 + 1))
    "$atoll" serve --data "$name" --sql-addr "$PGHOST:$port" --http-addr "$PGHOST:$((port + 3))" "${@:2}" \
        >"$name.log" 2>&1 &
    server_pids+=($!)
    eventually psql -X -p "$port" -d atoll -c 'SELECT 1'
}

start_cluster() {
    local join=()
    local index
    for index in 0 1 2; do
        start_atoll "$index" --node-id $((index + 1)) --cluster-addr "$PGHOST:$((ports[index] + 6))" "${join[@]}"
        join=(--join "$PGHOST:$((first_port + 6))")
    done
    # Otherwise the first phase would include the creation of replicas.
    PGDATABASE=atoll eventually expect "SELECT count(*), (SELECT count(*) FROM atoll.under_replicated)
        FROM atoll.nodes WHERE state = 'alive'" '3|0'
}

# Prints the directory of PostgreSQL 18's programs, and installs them if necessary.
postgres_programs() (
    cd "$here/../.."
    # shellcheck source=/dev/null # Its change of the PATH is meant to end with this subshell.
    source scripts/test-dependencies.sh
    install_postgres18 >&2
    realpath --canonicalize-missing "$ATOLL_TEST_POSTGRES18"
)

# Starts PostgreSQL with its default settings, and with the user and the database that a new Atoll server has.
start_postgres() {
    local owner=()
    local programs
    programs=$(postgres_programs)
    if [[ $("$programs/postgres" --version) != *'(PostgreSQL) 18.'* ]]; then
        echo "PostgreSQL 18 is not in $programs: install micromamba, or set ATOLL_TEST_POSTGRES18" >&2
        exit 1
    fi
    mkdir postgres
    # PostgreSQL refuses to run as root.
    if ((EUID == 0)); then
        owner=(setpriv --reuid=nobody --regid=nogroup --clear-groups)
        chmod a+x "$work"
        chown nobody postgres
    fi
    "${owner[@]}" "$programs/initdb" --username="$PGUSER" --encoding=UTF8 --no-locale --no-sync postgres \
        >initdb.log 2>&1
    "${owner[@]}" "$programs/postgres" -D postgres -h "$PGHOST" -p "$PGPORT" -k '' >postgres.log 2>&1 &
    server_pids+=($!)
    eventually psql -X -d postgres -c 'CREATE DATABASE atoll'
}

mkdir -p "$cache"
cd "$work"
case $setup in
cluster) start_cluster ;;
standalone) start_atoll 0 ;;
postgres) start_postgres ;;
esac
psql -Xq -d atoll -c "CREATE DATABASE $PGDATABASE"
