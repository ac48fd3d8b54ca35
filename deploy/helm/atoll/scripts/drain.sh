# shellcheck shell=bash
# Removes the nodes above REPLICAS from the cluster before Helm deletes their pods. It follows api.sh and cluster.sh.
#
# Invariant: a claim is deleted only when a healthy cluster does not list its node. It must be deleted, because a
# removed node can join again only with an empty volume.

# The label marks a removal that has begun. If this script is interrupted, the server may still complete the statement.
# The next run therefore completes it too, even if REPLICAS has been raised again.
mark() {
    send PATCH "persistentvolumeclaims/data-$NAME-$1" "{\"metadata\": {\"labels\": {\"atoll-removal\": $2}}}"
}

remove_node() {
    local node=$1 listed
    wait_until is_healthy
    mark "$node" '"begun"'
    listed=$(sql <<<"SELECT count(*) FROM atoll.nodes WHERE node = $node")
    if [[ $listed != 0 ]]; then
        echo "Draining node $node."
        # Never repeated at once: if the node has gone down, a second attempt discards its leaderless writes.
        if ! sql <<<"REMOVE NODE $node"; then
            mark "$node" null
            fail "Could not remove node $node. Correct the cause and upgrade again, or run REBALANCE to keep the node."
        fi
    fi
    if [[ $ISSUES_CERTIFICATES == true ]] && ((node > REPLICAS)); then
        send PATCH "secrets/$NAME-certificates" "{\"data\": {\"node-$node.pem\": null, \"node-$node-key.pem\": null}}"
    fi
    # Kubernetes keeps the volume until the pod is gone.
    send DELETE "persistentvolumeclaims/data-$NAME-$node" '{}'
    echo "Removed node $node."
}

claims=$(get persistentvolumeclaims --url-query "labelSelector=$SELECTOR")
nodes=$(field "$claims" /items/metadata/name | sed -n "s/^data-$NAME-\([0-9]*\)$/\1/p" | sort --numeric-sort --reverse)
for node in $nodes; do
    claim=$(get "persistentvolumeclaims/data-$NAME-$node")
    if [[ -z $claim ]] || is_terminating "$claim"; then continue; fi
    if ((node > REPLICAS)) || [[ -n $(field "$claim" /metadata/labels/atoll-removal) ]]; then remove_node "$node"; fi
done
