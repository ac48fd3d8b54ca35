# shellcheck shell=bash
# Runs private database servers. The example scripts source this file.
#
# Each server has its own directory, listens on a free loopback port, and requires a password that is generated for each
# run. When the script exits for any reason, all processes are stopped and all files are removed. PostgreSQL and MariaDB
# cannot run as root, so under root they run as their packages' users, or as the user `nobody`.
#
# Provides $work (an empty directory), $password, ${port[NAME]}, and the functions say, die, find_atoll, is_taken,
# take_port, free_port, start_process, track_process, wait_for, stop_process, start_postgres, query_postgres,
# start_mariadb, restart_mariadb and query_mariadb.

declare -A port=() process=() accounts=()
# Process names in start order. They are stopped in reverse order.
started_processes=()
# The PIDs of the programs that initialize data directories.
initializers=()
last_signal=TERM

say() { printf '%s\n' "$*"; }

die() {
    printf '%s: %s\n' "$0" "$*" >&2
    exit 1
}

work=$(mktemp -d "${TMPDIR:-/tmp}/atoll-example-XXXXXX")
chmod 711 "$work" # the servers' users can traverse it, but other users cannot list it
umask 077
password=$(od -An -N16 -tx1 /dev/urandom | tr -d ' \n')

clean_up() {
    local status=$? i
    trap - EXIT
    # A second Ctrl-C must not interrupt the cleanup.
    trap '' INT TERM HUP
    for ((i = ${#started_processes[@]} - 1; i >= 0; i--)); do
        stop_process "${started_processes[i]}" "$last_signal"
    done
    # Data directories may still be under construction.
    for i in "${initializers[@]}"; do wait "$i" 2>/dev/null || true; done
    rm -rf "$work"
    exit "$status"
}
trap clean_up EXIT
trap 'exit 129' HUP
trap 'exit 130' INT
trap 'exit 143' TERM

# Prints the path of the program: $ATOLL, else the newer of Cargo's two builds, else the one in PATH.
find_atoll() {
    local target=${CARGO_TARGET_DIR:-$(dirname "${BASH_SOURCE[0]}")/../target} found='' built
    if [[ -n ${ATOLL:-} ]]; then
        found=$(type -P "$ATOLL") || die "ATOLL=$ATOLL is not a program"
    else
        for built in "$target"/{release,debug}/atoll; do
            if [[ -x $built && (-z $found || $built -nt $found) ]]; then found=$built; fi
        done
        [[ -n $found ]] || found=$(type -P atoll) ||
            die "atoll was not found: run \`cargo build\`, add it to PATH, or set ATOLL to its path"
    fi
    realpath "$found"
}

# is_taken PORT: succeeds if a process listens on the port.
is_taken() { (: <>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; }

# take_port NAME VARIABLE NUMBER: reserves a port. Call it before starting anything, so that an unrelated server is not
# mistaken for this script's.
take_port() {
    if [[ ! $3 =~ ^[1-9][0-9]{0,4}$ ]] || (($3 > 65535)); then die "$2=$3 is not a valid port"; fi
    if [[ " ${port[*]} " == *" $3 "* ]] || is_taken "$3"; then
        die "port $3 is in use: set $2 to another port"
    fi
    port[$1]=$3
}

# Sets $free to an unused port above Linux's ephemeral ports and those of the tests. A port stays unused until its server
# starts, so scripts that run at the same time begin their search at different offsets.
free_port() {
    local tries
    for ((tries = 0; tries < 1000; tries++)); do
        free=$((61000 + ($$ * 32 + tries) % 4500))
        [[ " ${port[*]} " == *" $free "* ]] && continue
        is_taken "$free" || return 0
    done
    die "no port is free"
}

# start_process NAME COMMAND...: starts a process that logs to $work/NAME.log. It runs in a separate session, so that
# Ctrl-C reaches only the script, which then stops everything in order.
start_process() {
    local name=$1
    shift
    setsid "$@" </dev/null >>"$work/$name.log" 2>&1 &
    track_process "$name" $!
    disown # Suppress the shell's job status message.
}

# track_process NAME PID: stops the process when the script exits.
track_process() {
    process[$1]=$2
    started_processes+=("$1")
}

# stop_process NAME SIGNAL: sends the signal and waits up to 20 s for the process to exit.
stop_process() {
    local id=${process[$1]:-} tries
    [[ -n $id ]] || return 0
    unset "process[$1]"
    # The process may have exited already, or be suspended.
    kill "-$2" "$id" 2>/dev/null || true
    kill -CONT "$id" 2>/dev/null || true
    for ((tries = 0; tries < 400; tries++)); do
        kill -0 "$id" 2>/dev/null || break
        sleep 0.05
    done
    kill -KILL "$id" 2>/dev/null || true
}

# wait_for NAME COMMAND...: retries the command until it succeeds.
wait_for() {
    local name=$1 end=$((SECONDS + 30))
    shift
    until "$@" >/dev/null 2>&1; do
        if ! kill -0 "${process[$name]}" 2>/dev/null; then
            tail -n 20 "$work/$name.log" >&2
            die "$name did not start: see the lines above"
        fi
        if ((SECONDS >= end)); then
            tail -n 20 "$work/$name.log" >&2
            die "$name did not respond within 30 s: see the lines above"
        fi
        sleep 0.05
    done
}

# private_directory NAME USER: creates a server's directory, and sets ${accounts[NAME]} to the command prefix that runs
# a program as its owner.
private_directory() {
    local directory=$work/$1 user=$2
    mkdir -m 700 "$directory"
    accounts[$1]=
    if [[ $(id -u) == 0 ]]; then
        id "$user" >/dev/null 2>&1 || user=nobody
        chown "$user:" "$directory"
        accounts[$1]="setpriv --reuid=$user --regid=$(id -g "$user") --clear-groups --"
    fi
}

# start_postgres NAME [SETTING=VALUE...]: starts a PostgreSQL server with the superuser postgres.
start_postgres() {
    local name=$1 directory=$work/$1 bin as settings=() setting
    shift
    for bin in /usr/lib/postgresql/15/bin /usr/lib/postgresql/*/bin "$(dirname "$(command -v initdb || true)")"; do
        [[ -x $bin/initdb ]] && break
    done
    [[ -x $bin/initdb ]] || die "PostgreSQL is not installed: apt-get install postgresql (on Debian)"
    private_directory "$name" postgres
    as=${accounts[$name]}
    printf '%s\n' "$password" >"$directory/password"
    chown --reference="$directory" "$directory/password"
    # shellcheck disable=SC2086 # $as must be split into words
    (cd "$directory" && $as "$bin/initdb" --no-sync --username=postgres --auth=scram-sha-256 --pwfile=password --encoding=UTF8 \
        --locale=C.UTF-8 --pgdata=data >"$work/$name.log" 2>&1) || {
        cat "$work/$name.log" >&2
        die "initdb failed: see above"
    }
    rm "$directory/password"
    for setting in "$@"; do settings+=(-c "$setting"); done
    free_port
    port[$name]=$free
    # shellcheck disable=SC2086
    start_process "$name" $as "$bin/postgres" -D "$directory/data" -c listen_addresses=127.0.0.1 -c unix_socket_directories= \
        -c "port=$free" "${settings[@]}"
    wait_for "$name" query_postgres "$name" 'SELECT 1'
}

# query_postgres NAME SQL
query_postgres() {
    PGPASSWORD=$password psql --no-psqlrc --quiet --set=ON_ERROR_STOP=1 --host=127.0.0.1 --port="${port[$1]}" --username=postgres \
        --dbname=postgres --command="$2"
}

# start_mariadb NAME DATABASE [NAME DATABASE]...: starts MariaDB servers with one database each, owned by ddb_user. They
# are initialized in parallel, because that takes several seconds.
start_mariadb() {
    local names=() making=() name directory i
    mariadbd=$(PATH=$PATH:/usr/sbin command -v mariadbd || true)
    [[ -n $mariadbd ]] || die "MariaDB is not installed: apt-get install mariadb-server-core mariadb-client-core (on Debian)"
    while (($# > 0)); do
        name=$1 directory=$work/$1
        private_directory "$name" mysql
        cat >"$directory/init.sql" <<END
DROP USER IF EXISTS ''@'localhost';
ALTER USER root@localhost ACCOUNT LOCK;
CREATE DATABASE IF NOT EXISTS $2;
CREATE USER IF NOT EXISTS ddb_user@'%' IDENTIFIED BY '$password';
GRANT ALL ON $2.* TO ddb_user@'%';
END
        chown --reference="$directory" "$directory/init.sql"
        # shellcheck disable=SC2086 # the prefix must be split into words
        (cd "$directory" && TMPDIR=$directory ${accounts[$name]} mariadb-install-db --no-defaults --skip-test-db \
            --auth-root-authentication-method=normal --datadir="$directory/data" >"$work/$name.log" 2>&1) &
        names+=("$name") making+=($!) initializers+=($!)
        shift 2
    done
    for i in "${!names[@]}"; do
        name=${names[i]}
        if ! wait "${making[i]}"; then
            cat "$work/$name.log" >&2
            die "mariadb-install-db failed: see above"
        fi
        free_port
        port[$name]=$free
        restart_mariadb "$name"
    done
}

# restart_mariadb NAME: starts the server on its existing port and data directory.
restart_mariadb() {
    local name=$1 directory=$work/$1
    # At startup, a server deletes other servers' temporary files in TMPDIR.
    # shellcheck disable=SC2086
    start_process "$name" env TMPDIR="$directory" ${accounts[$name]} "$mariadbd" --no-defaults --bind-address=127.0.0.1 --skip-name-resolve \
        --datadir="$directory/data" --socket="$directory/socket" --init-file="$directory/init.sql" --port="${port[$name]}" \
        --innodb-log-file-size=64M
    wait_for "$name" query_mariadb "$name" 'SELECT 1'
}

# query_mariadb NAME SQL [OPTION|DATABASE]...
query_mariadb() {
    local name=$1 sql=$2
    shift 2
    MYSQL_PWD=$password mariadb --no-defaults --host=127.0.0.1 --port="${port[$name]}" --user=ddb_user --execute="$sql" "$@"
}
