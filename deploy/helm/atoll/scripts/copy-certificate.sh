# shellcheck shell=bash
# Keeps a copy of this node's certificate for the server, which reloads it when it changes.
#
# The server must not see the keys of other nodes. All pods of a StatefulSet mount the same Secret, and Kubernetes does
# not update a file that is mounted with subPath.
set -euo pipefail
trap exit TERM
umask 027

copy() {
    cmp --silent "/run/atoll/all/$1" "/run/atoll/node/$2" && return
    cp "/run/atoll/all/$1" /run/atoll/node/new && mv --force /run/atoll/node/new "/run/atoll/node/$2" &&
        echo "Installed $1."
}

while true; do
    # The startup probe waits for the last file. The files of a new node appear after a delay.
    if copy ca.pem ca.pem && copy "node-$NODE-key.pem" node-key.pem; then
        copy "node-$NODE.pem" node.pem || true
    fi
    sleep 5 &
    wait $!
done
