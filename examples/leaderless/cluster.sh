# A private cluster for the scripts of this example, which source this file and define `about`, the text of --help.
#
# What a script gets beside that of ../servers.sh: start_nodes, at, value, becomes, agree, rest, cut_off, heal, stay; $http.

usage() {
    cat <<END
$about

  $(basename "$0")          keeps the nodes up until Ctrl-C; then it removes everything
  $(basename "$0") --once   ends at once when it has shown its part

Node 1 has HTTP at port \$HTTP_PORT (8000) of 127.0.0.1; all other ports are any free ones.
Needs Linux, python3 and curl.
Runs \$ATOLL, else the newer of target/debug/atoll and target/release/atoll, else atoll in PATH.
END
}

stays=true
case "$*" in
'') ;;
--once) stays=false ;;
--help | -h) usage && exit ;;
*) usage >&2 && exit 2 ;;
esac

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck source=../servers.sh
. "$here/../servers.sh"
atoll=$(find_atoll)
command -v python3 >/dev/null || die "python3 is not installed"
take_port http1 HTTP_PORT "${HTTP_PORT:-8000}"
http=http://localhost:${port[http1]}

# Their data is removed, so nodes need not hand anything over, for which the last ones would wait.
last_signal=KILL

url_of() { printf 'postgres://atoll@127.0.0.1:%s/atoll' "${port[sql$1]}"; }

# value NODE SQL: the answer, bare.
value() { "$atoll" sql --quiet --tuples-only --format unaligned -c "$2" "$(url_of "$1")" </dev/null; }

# at NODE SQL: shows the statement and its answer.
at() {
    say "node $1> $2"
    "$atoll" sql -c "$2" "$(url_of "$1")" </dev/null
}

# becomes NODE SQL VALUE: waits until that is the answer.
becomes() {
    local found end=$((SECONDS + 60))
    until found=$(value "$1" "$2" 2>&1) && [[ $found == "$3" ]]; do
        ((SECONDS < end)) || die "after 60 s node $1 answers \"$2\" with \"$found\", not with \"$3\""
        sleep 0.1
    done
}

# start_nodes COUNT: they reach each other through relay.py. Their sites are called main, node2, node3 …
start_nodes() {
    local node name ways=() join=()
    say "Starting $1 nodes."
    for ((node = 1; node <= $1; node++)); do
        for name in {sql,http,peers,relay}$node; do
            [[ -n ${port[$name]:-} ]] || { free_port && port[$name]=$free; }
        done
        ways+=("${port[relay$node]}:${port[peers$node]}")
    done
    begin relay python3 "$here/relay.py" "$work/cut" "${ways[@]}"
    wait_for relay is_taken "${port[relay$1]}"
    for ((node = 1; node <= $1; node++)); do
        begin "node$node" "$atoll" serve --node-id "$node" --data "$work/node$node" --log-level warn "${join[@]}" \
            --sql-addr "127.0.0.1:${port[sql$node]}" --http-addr "127.0.0.1:${port[http$node]}" \
            --cluster-addr "127.0.0.1:${port[peers$node]}" --cluster-advertise "127.0.0.1:${port[relay$node]}"
        wait_for "node$node" value "$node" 'SELECT 1'
        becomes "$node" 'SELECT count(DISTINCT node) FROM atoll.sites' "$node"
        join=(--join "127.0.0.1:${port[relay1]}")
    done
    nodes=$1
}

# cut_off NODE: from all others, in both directions. Its clients reach it as before.
cut_off() {
    say "${process[node$1]} ${port[peers$1]}" >"$work/cut"
    sleep 0.2 # The relay looks twenty times a second.
}

# heal: returns when all nodes take part again, which VERIFY needs.
heal() {
    rm "$work/cut"
    wait_for node1 value 1 'VERIFY ALL'
}

# agree: waits until all copies of leaderless tables have everything.
agree() {
    local node
    for ((node = 1; node <= nodes; node++)); do
        becomes "$node" 'SELECT bool_and(reachable AND in_sync) FROM atoll.leaderless_copies' t
    done
}

# rest ARGUMENT...: shows a request and its answer.
rest() {
    say "curl ${*@Q}"
    curl --silent --show-error --fail-with-body --noproxy localhost "$@"
    printf '\n'
}

stay() {
    local node
    $stays || return 0
    printf '\n'
    for ((node = 1; node <= nodes; node++)); do
        say "Node $node: http://localhost:${port[http$node]}/console   $atoll sql $(url_of "$node")"
    done
    say "Everything stays up until Ctrl-C."
    while :; do
        # The number of a node that was killed may become another process's, which must not be ended with this script.
        for ((node = 1; node <= nodes; node++)); do
            [[ -z ${process[node$node]:-} ]] || kill -0 "${process[node$node]}" 2>/dev/null || unset "process[node$node]"
        done
        sleep 0.5
    done
}
