#!/usr/bin/env bash
# pg_activity shows a statement that runs on another node.
source "$(dirname "$0")/common.sh"

psql -Xq -p "${ports[2]}" -c 'SELECT pg_sleep(600) AS watched' >/dev/null 2>&1 &
# The program needs a terminal. It ends when it reads "q".
{ eventually grep watched screen.txt && echo q; } |
    TERM=xterm script --quiet --flush --return --command 'stty cols 200 rows 50 && pg_activity' screen.txt >/dev/null
grep --quiet watched screen.txt
