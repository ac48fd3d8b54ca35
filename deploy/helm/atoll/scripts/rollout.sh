# shellcheck shell=bash
# Founds the cluster if necessary, restarts the outdated pods, and creates the repository and the role for metrics.
# It follows api.sh and cluster.sh.
#
# Kubernetes' own rolling update would stop a pod while another one is down.
# Invariant: a ready pod is stopped only while all other pods are ready and the cluster is healthy.

# Prints the revision that the pods must have, once the StatefulSet's controller has computed it.
target_revision() {
    local set
    set=$(get "/apis/apps/v1/namespaces/$NAMESPACE/statefulsets/$NAME") || return
    [[ -n $set && $(field "$set" /status/observedGeneration) == "$(field "$set" /metadata/generation)" ]] ||
        waiting "Kubernetes has not processed the StatefulSet" || return
    field "$set" /status/updateRevision
}

is_outdated() { [[ $(field "$1" /metadata/labels/controller-revision-hash) != "$revision" ]]; }

# Prints options that delete this pod, but not a successor of the same name.
delete_options() { echo "{\"preconditions\": {\"uid\": \"$(field "$1" /metadata/uid)\"}}"; }

# Replaces the pods that may never become ready otherwise, as after an upgrade to a wrong image. This happens only at
# the start. Later, a node that crashes must not get a revision that is failing on another node.
replace_broken_pods() {
    local node pod claim unready=()
    for ((node = 1; node <= REPLICAS; node++)); do
        pod=$(get "pods/$NAME-$node")
        claim=$(get "persistentvolumeclaims/data-$NAME-$node")
        if [[ -n $pod ]] && is_terminating "$claim"; then
            echo "Restarting node $node with an empty volume, because it was removed."
            send DELETE "pods/$NAME-$node" "$(delete_options "$pod")"
        elif ! is_ready "$pod"; then
            unready[node]=$pod
        fi
    done
    for node in "${!unready[@]}"; do
        pod=${unready[node]}
        if [[ -z $pod ]] || is_terminating "$pod" || ! is_outdated "$pod"; then continue; fi
        # If several are not ready, one that runs may only be waiting for a majority.
        if ((${#unready[@]} == 1)) || ! has_started "$pod"; then
            echo "Restarting node $node, which is down."
            send DELETE "pods/$NAME-$node" "$(delete_options "$pod")"
        fi
    done
}

# Founds a cluster if all nodes are empty. The nodes' own join list would not suffice, because it has only three.
found_cluster() {
    local pods addresses
    pods=$(get pods --url-query "labelSelector=$SELECTOR") || return
    if [[ $(field "$pods" /items/status/conditions/Ready/status) == *True* ]]; then return; fi
    addresses=$(seq --format "$NAME-%g.$NAME-nodes:7433" --separator , "$REPLICAS")
    ATOLL_JOIN=$addresses atoll init --wait 10s
}

# Takes the next step, and succeeds if none is left.
advance() {
    local node pod outdated='' options eviction
    found_cluster || return
    for ((node = 1; node <= REPLICAS; node++)); do
        node_is_ready "$node" || return
        pod=$(get "pods/$NAME-$node") || return
        if is_outdated "$pod"; then
            outdated=$node
            options=$(delete_options "$pod")
        fi
    done
    [[ -n $outdated ]] || return 0

    is_healthy || return
    # An eviction respects the disruption budget, so it cannot coincide with the drain of a machine.
    eviction="\"apiVersion\": \"policy/v1\", \"kind\": \"Eviction\", \"metadata\": {\"name\": \"$NAME-$outdated\"}"
    send POST "pods/$NAME-$outdated/eviction" "{$eviction, \"deleteOptions\": $options}" || return
    echo "Restarting node $outdated."
    return 1
}

quote() { echo "'${1//\'/\'\'}'"; }

create_metrics_role() {
    local exists verb=ALTER
    exists=$(sql <<<"SELECT count(*) FROM pg_roles WHERE rolname = '$METRICS_ROLE'")
    if [[ $exists == 0 ]]; then verb=CREATE; fi
    sql <<<"$verb ROLE $METRICS_ROLE LOGIN PASSWORD $(quote "$(</run/atoll/metrics/password)")"
}

create_repository() {
    local options file option is_set list changes
    mapfile -t options <<<"$REPOSITORY_OPTIONS"
    for file in /run/atoll/credentials/*; do
        if [[ -f $file ]]; then options+=("\"${file##*/}\" $(quote "$(<"$file")")"); fi
    done
    printf -v list '%s, ' "${options[@]}"
    sql <<<"SET client_min_messages = warning; CREATE REPOSITORY IF NOT EXISTS $REPOSITORY OPTIONS (${list%, })"

    printf -v changes 'SET %s, ' "${options[@]}"
    for option in $REPOSITORY_DROPPED_OPTIONS; do
        is_set=$(sql <<<"SELECT $option IS NOT NULL FROM atoll.repositories WHERE name = '$REPOSITORY'")
        if [[ $is_set == t ]]; then changes+="DROP $option, "; fi
    done
    sql <<<"ALTER REPOSITORY $REPOSITORY OPTIONS (${changes%, })"
}

wait_until target_revision
revision=$(target_revision)
replace_broken_pods
wait_until advance
if [[ -n $METRICS_ROLE ]]; then create_metrics_role; fi
if [[ -n $REPOSITORY ]]; then create_repository; fi
echo "All $REPLICAS nodes are ready and up to date."
