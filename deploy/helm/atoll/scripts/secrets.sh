# shellcheck shell=bash
# Checks the settings, creates the missing Secrets, and issues new certificates to all nodes. It follows api.sh.
#
# Helm does not own these Secrets, so they outlive the release, as its volumes do.
# Invariant: an existing password or authority is never replaced, and none is invented for a running cluster.
umask 077
cd "$(mktemp --directory)" || exit

# Prints files of the current directory as the data of a Secret.
encode() {
    local file separator='{'
    for file; do
        printf '%s"%s": "%s"' "$separator" "$file" "$(base64 --wrap=0 "$file")"
        separator=,
    done
    echo '}'
}

# Creates a Secret from files of the current directory.
create_secret() {
    local metadata="{\"name\": \"$1\", \"labels\": {\"app.kubernetes.io/name\": \"$NAME\"}}"
    send POST secrets "{\"metadata\": $metadata, \"data\": $(encode "${@:2}")}"
    echo "Created the Secret $1."
}

is_missing() {
    local secret
    secret=$(get "secrets/$1") || exit
    [[ -z $secret ]]
}

# Fails if a server has started, because it already has another password or authority than the given Secret would have.
require_new_cluster() {
    local pods
    pods=$(get pods --url-query "labelSelector=$SELECTOR")
    if [[ $(field "$pods" /items/status/containerStatuses/atoll/started) == *true* ]]; then
        fail "The cluster is running, but the Secret $1 does not exist. Create it with $2."
    fi
}

random_password() {
    head --bytes=24 /dev/urandom | basenc --base16 --wrap=0
}

issue_certificates() {
    local authority file node hosts
    if is_missing "$NAME-authority"; then
        require_new_cluster "$NAME-authority" "the cluster's ca.pem and ca-key.pem, or set certificates.existingSecret"
        atoll cert --dir . 1 2>/dev/null
        create_secret "$NAME-authority" ca.pem ca-key.pem
    fi
    authority=$(get "secrets/$NAME-authority")
    for file in ca.pem ca-key.pem; do
        field "$authority" "/data/$file" | base64 --decode >"$file"
    done
    read -ra hosts <<<"$SERVICE_HOSTS"
    for ((node = 1; node <= REPLICAS; node++)); do
        atoll cert --dir . --days "$CERTIFICATE_DAYS" "$node" "${hosts[@]}" \
            "$NAME-$node.$NAME-nodes"{,".$NAMESPACE"{,.svc,".svc.$CLUSTER_DOMAIN"}} 2>errors || fail "$(<errors)"
    done
    if is_missing "$NAME-certificates"; then
        create_secret "$NAME-certificates" ca.pem node-*.pem
    else
        # A node above REPLICAS keeps its files, because it may not have been drained yet.
        send PATCH "secrets/$NAME-certificates" "{\"data\": $(encode ca.pem node-*.pem)}"
    fi
    echo "Issued certificates for $CERTIFICATE_DAYS days."
}

printf '%s\n' "$SETTINGS" >atoll.toml
atoll config --config atoll.toml >/dev/null

if [[ $CREATES_PASSWORD == true ]] && is_missing "$NAME-password"; then
    require_new_cluster "$NAME-password" "the password of the role atoll, or set password.existingSecret"
    random_password >"$PASSWORD_KEY"
    create_secret "$NAME-password" "$PASSWORD_KEY"
fi
if [[ -n $METRICS_ROLE ]] && is_missing "$NAME-metrics"; then
    printf %s "$METRICS_ROLE" >username
    random_password >password
    create_secret "$NAME-metrics" username password
fi
if [[ $ISSUES_CERTIFICATES == true ]]; then issue_certificates; fi
