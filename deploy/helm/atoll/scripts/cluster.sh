# shellcheck shell=bash
# Observes the pods and the cluster for drain.sh and rollout.sh. It follows api.sh.
#
# Invariant: a check that cannot get an answer fails.

PGPASSWORD=$(head --lines=1 /run/atoll/password/password | tr --delete '\r')
export PGPASSWORD

# Repeats a command until it succeeds, and prints its output whenever that changes.
wait_until() {
    local output previous=
    until output=$("$@" 2>&1); do
        # shellcheck disable=SC2154 # api.sh sets it
        (($? != unauthenticated)) || fail "$output"
        [[ $output == "$previous" ]] || echo "$output"
        previous=$output
        sleep 2
    done
}

# Prints what a check is waiting for, and fails.
waiting() {
    echo "Waiting: $*." >&2
    return 1
}

# These take an object from `get`.
is_terminating() { [[ -n $(field "$1" /metadata/deletionTimestamp) ]]; }
has_started() { [[ $(field "$1" /status/containerStatuses/atoll/started) == true ]]; }
is_ready() { [[ $(field "$1" /status/conditions/Ready/status) == True ]] && ! is_terminating "$1"; }
# The pods differ while an upgrade turns TLS on or off.
scheme() { field "$1" /spec/containers/atoll/readinessProbe/httpGet/scheme; }

# Runs the statements on standard input at node 1, which is never removed.
sql() {
    local pod tls=sslmode=disable
    pod=$(get "pods/$NAME-1") || return
    is_ready "$pod" || waiting "the pod $NAME-1 is not ready" || return
    # Channel binding authenticates the server, whoever has issued its certificate and for whichever names.
    if [[ $(scheme "$pod") == HTTPS ]]; then tls='sslmode=require&channel_binding=require'; fi
    atoll sql --quiet --tuples-only --format unaligned --file - \
        "postgres://atoll@$NAME-1.$NAME-nodes:5433/atoll?connect_timeout=10&$tls"
}

# Succeeds if a node's pod is ready, and the node confirms it. A pod's status lags behind a crash.
node_is_ready() {
    local pod
    pod=$(get "pods/$NAME-$1") || return
    is_ready "$pod" || waiting "the pod $NAME-$1 is not ready" || return
    curl --silent --fail --insecure --noproxy '*' --max-time 10 --output /dev/null \
        "$(scheme "$pod")://$NAME-$1.$NAME-nodes:8080/ready?require=majority" || waiting "node $1 is not ready"
}

# Succeeds if the cluster can spare any one node: all members are ready, and all replicas serve.
is_healthy() {
    local problem members node
    problem=$(sql <<<"
        SELECT format('node %s is %s', node, state) FROM atoll.nodes WHERE state <> 'alive'
        UNION ALL SELECT format('member %s of group %s is %s', member, group_name, concat_ws(': ', role, problem))
            FROM atoll.group_members WHERE role NOT IN ('leader', 'follower') OR problem IS NOT NULL
        UNION ALL SELECT format('a replica of %s at %s is %s', table_name, site, state)
            FROM atoll.replicas WHERE state <> 'serving'
        UNION ALL SELECT format('a replica of %s at %s is %s', table_name, site, role)
            FROM atoll.leaderless_copies WHERE role = 'joining'
        LIMIT 1") || return
    [[ -z $problem ]] || waiting "$problem" || return

    members=$(sql <<<"SELECT node FROM atoll.nodes WHERE address LIKE '$NAME-%.$NAME-nodes:7433'") || return
    for node in $members; do
        node_is_ready "$node" || return
    done
}
