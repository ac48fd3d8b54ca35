#!/usr/bin/env bash
# Matrix Synapse: creates its schema, runs its background updates, and serves two users who chat and search.
source "$(dirname "$0")/common.sh"
install_python matrix-synapse psycopg2-binary

# The server listens only on a socket in this directory, and contacts no other server.
cat >homeserver.yaml <<YAML
server_name: localhost
report_stats: false
trusted_key_servers: []
federation_domain_whitelist: []
listeners: [{path: $work/synapse.sock, type: http, resources: [{names: [client]}]}]
database: {name: psycopg2, args: {host: $PGHOST, port: $PGPORT, user: $PGUSER, dbname: $PGDATABASE}}
signing_key_path: $work/signing.key
macaroon_secret_key: test
enable_registration: true
enable_registration_without_verification: true
YAML
generate_signing_key -o signing.key
phase migrate
update_synapse_database --database-config homeserver.yaml --run-background-updates >migrations.log 2>&1
expect 'SELECT count(*) FROM background_updates' 0
phase serve
python -m synapse.app.homeserver -c homeserver.yaml >synapse.log 2>&1 &

# request TOKEN METHOD PATH [BODY]
request() {
    curl --silent --show-error --fail-with-body --unix-socket synapse.sock --noproxy '*' -X "$2" \
        -H 'X-Forwarded-For: 127.0.0.1' -H 'X-Forwarded-Proto: http' \
        ${1:+-H "Authorization: Bearer $1"} ${4:+-d "$4"} "http://localhost/_matrix/client/$3"
}

field() {
    python -c 'import json, sys; print(json.load(sys.stdin)[sys.argv[1]])' "$1"
}

register() {
    local account="{\"username\": \"$1\", \"password\": \"$1\", \"auth\": {\"type\": \"m.login.dummy\"}}"
    request '' POST v3/register "$account" | field access_token
}

# finds TEXT TOKEN METHOD PATH [BODY]: checks that a response contains the text.
finds() {
    [[ $(request "${@:2}") == *"$1"* ]]
}

eventually request '' GET versions
alice=$(register alice)
bob=$(register bob)
room=$(request "$alice" POST v3/createRoom '{"name": "Reef", "preset": "public_chat"}' | field room_id)
finds "$room" "$bob" POST "v3/join/$room" '{}'
message='{"msgtype": "m.text", "body": "Corals are growing"}'
event=$(request "$alice" PUT "v3/rooms/$room/send/m.room.message/1" "$message" | field event_id)
finds '{}' "$bob" POST "v3/rooms/$room/receipt/m.read/$event" '{}'
finds 'Corals are growing' "$bob" GET v3/sync
finds "$event" "$bob" GET "v3/rooms/$room/messages?dir=b"
finds "$event" "$bob" POST v3/search '{"search_categories": {"room_events": {"search_term": "coral grows"}}}'
eventually finds @alice:localhost "$bob" POST v3/user_directory/search '{"search_term": "ali"}'
expect "SELECT count(*) FROM events WHERE type = 'm.room.message'" 1
! grep ' - ERROR - ' migrations.log synapse.log
