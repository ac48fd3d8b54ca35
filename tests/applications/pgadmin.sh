#!/usr/bin/env bash
# pgAdmin 4 shows the tabs of every object, its dashboards, and the result of a query.
source "$(dirname "$0")/common.sh"

install_python 'pgadmin4==9.*'
psql -Xq -v ON_ERROR_STOP=1 -c 'CREATE ROLE reader' -f "$here/../clients/every_object.sql" \
    -f "$here/../clients/more_objects.sql"
cat >settings.py <<PYTHON
SERVER_MODE = MASTER_PASSWORD_REQUIRED = USE_OS_SECRET_STORAGE = UPGRADE_CHECK_ENABLED = False
DATA_DIR = "$work/pgadmin"
DEFAULT_SERVER_PORT = $((first_port + 9))
PYTHON
address=http://127.0.0.1:$((first_port + 9))
CONFIG_DISTRO_FILE_PATH=$work/settings.py pgadmin4 >pgadmin.log 2>&1 &
eventually curl --fail --silent "$address/misc/ping"
python "$here/pgadmin.py" "$address" "$PGDATABASE"
