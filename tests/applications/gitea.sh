#!/usr/bin/env bash
# Gitea: runs its migrations, and then creates and finds a repository, an issue and a comment through its API.
source "$(dirname "$0")/common.sh"

[[ -x $cache/env/bin/gitea ]] || micromamba create --yes --quiet --prefix "$cache/env" --channel conda-forge gitea
PATH=$cache/env/bin:$PATH
export GITEA_WORK_DIR=$work GITEA_I_AM_BEING_UNSAFE_RUNNING_AS_ROOT=true HOME=$work
mkdir -p custom/conf
cat >custom/conf/app.ini <<INI
I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true
[database]
DB_TYPE = postgres
HOST = $PGHOST:$PGPORT
NAME = $PGDATABASE
USER = $PGUSER
[server]
PROTOCOL = http+unix
HTTP_ADDR = $work/gitea.sock
DISABLE_SSH = true
OFFLINE_MODE = true
[security]
INSTALL_LOCK = true
[indexer]
ISSUE_INDEXER_TYPE = db
[cron.update_checker]
ENABLED = false
INI

phase migrate
gitea migrate >migrate.log
phase serve
gitea admin user create --username ann --password correct-horse --email ann@example.com --must-change-password=false
gitea web >gitea.log 2>&1 &

api() {
    curl --fail --silent --show-error --unix-socket gitea.sock --user ann:correct-horse \
        --header 'Content-Type: application/json' "http://localhost/api/v1/$1" ${2:+--data "$2"}
}
eventually api user
api user/repos '{"name": "reef", "auto_init": true}' >/dev/null
api repos/ann/reef/issues '{"title": "Lagoon is too shallow"}' >/dev/null
api repos/ann/reef/issues/1/comments '{"body": "Wait for the tide."}' >/dev/null
[[ $(api 'repos/ann/reef/issues?q=lagoon') == *'"comments":1'* ]]
expect 'SELECT num_issues FROM repository' 1
