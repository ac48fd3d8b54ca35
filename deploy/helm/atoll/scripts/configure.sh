# shellcheck shell=bash
# Writes a pod's atoll.toml, with the zone of its Kubernetes node. It follows api.sh.

# After a reboot of the machine, the file still exists, and the API may be down.
if [[ -e $ATOLL_CONFIG ]]; then exit; fi

zone=
if [[ -n $ZONE_LABEL ]]; then
    node=$(get "/api/v1/nodes/$MACHINE")
    zone=$(field "$node" "/metadata/labels/$ZONE_LABEL")
    [[ -n $zone ]] || echo "The node has no zone, because $MACHINE lacks the label $ZONE_LABEL."
fi
printf '%s\n' "${zone:+zone = \"$zone\"}" "$SETTINGS" >"$ATOLL_CONFIG.new"
mv "$ATOLL_CONFIG.new" "$ATOLL_CONFIG"
