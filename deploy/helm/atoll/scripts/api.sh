# shellcheck shell=bash
# Calls the Kubernetes API with curl, because the image has neither kubectl nor jq. Other scripts are appended to this.
#
# Invariant: a function returns its failures explicitly, because `set -e` has no effect within a condition.
set -euo pipefail

account=/var/run/secrets/kubernetes.io/serviceaccount
# The status of a function whose request was not authenticated, as after the release has been uninstalled.
unauthenticated=99

fail() {
    echo "$*" >&2
    exit 1
}

# Sends a request to a path, with further options for curl. Prints the response, and its status as the last line.
request() {
    local path=$1 host=$KUBERNETES_SERVICE_HOST
    shift
    if [[ $host == *:* ]]; then host="[$host]"; fi
    if [[ $path != /* ]]; then path=/api/v1/namespaces/$NAMESPACE/$path; fi
    curl --silent --show-error --globoff --noproxy '*' --max-time 30 --write-out '\n%{http_code}' \
        --cacert "$account/ca.crt" --header "Authorization: Bearer $(<"$account/token")" \
        --url-query pretty=true "$@" "https://$host:$KUBERNETES_SERVICE_PORT$path"
}

# Turns the API's indented JSON into lines such as "/metadata/name atoll-1". An element of an array adds its name or
# type to the path, if that is its first field. Escapes in strings are not decoded.
flatten() {
    awk '{
        match($0, /^ */); depth = RLENGTH / 2; value = substr($0, RLENGTH + 1); sub(/,$/, "", value); key = ""
        if (match(value, /^"[^"]*": /)) { key = "/" substr(value, 2, RLENGTH - 4); value = substr(value, RLENGTH + 1) }
        is_scalar = value !~ /^[][{}]/
        gsub(/^"|"$/, "", value)
        if (starts_element && (key == "/name" || key == "/type")) path[depth - 1] = path[depth - 1] "/" value
        starts_element = depth > 0 && key == "" && value == "{"
        path[depth] = path[depth - 1] key
        if (is_scalar) print path[depth], value
    }'
}

# Prints an object as flattened lines, or nothing if it does not exist.
get() {
    local response
    response=$(request "$@") || return
    case ${response##*$'\n'} in
    200) flatten <<<"${response%$'\n'*}" ;;
    404) ;;
    *) report "GET $1" "$response" ;;
    esac
}

# Prints the values that an object from `get` has at a path.
field() {
    awk -v path="$2" '$1 == path { print substr($0, length(path) + 2) }' <<<"$1"
}

# Sends JSON to a path with a method. A PATCH merges it into the object.
send() {
    local method=$1 path=$2 type=application/json response
    if [[ $method == PATCH ]]; then type=application/merge-patch+json; fi
    response=$(request "$path" --request "$method" --header "Content-Type: $type" --data-binary @- <<<"$3") || return
    [[ ${response##*$'\n'} == 2?? ]] || report "$method $path" "$response"
}

# Prints the reason why a request has failed, and fails.
report() {
    echo "$1 failed with status ${2##*$'\n'}: $(field "$(flatten <<<"$2")" /message)" >&2
    if [[ ${2##*$'\n'} == 401 ]]; then return "$unauthenticated"; fi
    return 1
}
