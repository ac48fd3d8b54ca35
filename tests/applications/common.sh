# shellcheck shell=bash
# Shared by the scripts in this directory. Sourcing it starts a cluster of three nodes in a temporary directory, and
# stops it and all other background jobs when the script ends.
#
# Input:  ATOLL (the binary), ATOLL_PORT (the first of ten free ports), ATOLL_APP_CACHE (for installed packages).
# Output: PGHOST, PGPORT, PGUSER, PGDATABASE and DATABASE_URL for an empty database on node 2, `ports` with the SQL port
#         of each node, and the directories `here`, `cache` and `work`. The last becomes the current directory.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
application=$(basename "$0" .sh)
atoll=$(realpath "${ATOLL:-${CARGO_TARGET_DIR:-$here/../../target}/debug/atoll}")
first_port=${ATOLL_PORT:-25430}
cache=${ATOLL_APP_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/atoll/applications}/$application
work=$(mktemp -d)
ports=("$first_port" $((first_port + 1)) $((first_port + 2)))

export DO_NOT_TRACK=1 PIP_DISABLE_PIP_VERSION_CHECK=1 NPM_CONFIG_UPDATE_NOTIFIER=false
export PGHOST=127.0.0.1 PGPORT=${ports[1]} PGUSER=atoll PGDATABASE=app
export DATABASE_URL=postgresql://$PGUSER@$PGHOST:$PGPORT/$PGDATABASE

finish() {
    local status=$?
    local running
    running=$(jobs -p)
    disown -a
    xargs -r kill -9 <<<"$running" 2>/dev/null || true
    if ((status == 0)); then
        rm -rf "$work"
        echo "$application: passed"
    else
        echo "$application: FAILED, logs are in $work" >&2
    fi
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

mkdir -p "$cache"
cd "$work"
join=()
for index in 0 1 2; do
    port=${ports[index]}
    "$atoll" serve --node-id $((index + 1)) --data "node$((index + 1))" --sql-addr "$PGHOST:$port" \
        --http-addr "$PGHOST:$((port + 3))" --cluster-addr "$PGHOST:$((port + 6))" "${join[@]}" \
        >"node$((index + 1)).log" 2>&1 &
    eventually psql -X -p "$port" -d atoll -c 'SELECT 1'
    join=(--join "$PGHOST:$((first_port + 6))")
done
psql -Xq -d atoll -c "CREATE DATABASE $PGDATABASE"
