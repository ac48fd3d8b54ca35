"""Opens every node of pgAdmin's tree below a database, and each tab of each node. Fails if a request does."""

import html
import http.cookiejar
import json
import os
import re
import sys
import urllib.error
import urllib.request

TABS = ["obj", "sql", "stats", "dependency", "dependent"]
GRAPHS = "session_stats,tps_stats,ti_stats,to_stats,bio_stats"

address, database = sys.argv[1:3]
browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor(http.cookiejar.CookieJar()))
headers = {"Content-Type": "application/json"}
failures = []
visited = set()


def request(path, body=None):
    data = None if body is None else json.dumps(body).encode()
    try:
        return browser.open(urllib.request.Request(address + path, data, headers)).read().decode()
    except urllib.error.HTTPError as error:
        text = error.read().decode()
        # Not every kind of node has every tab.
        if error.code != 404 and "Unimplemented method" not in text:
            failures.append(f"{path}: {html.unescape(text)[:300]}")
        return "{}"


def data(path, body=None):
    return json.loads(request(path, body)).get("data") or []


def visit(node, parents):
    kind = node["_type"].removeprefix("coll-")
    is_collection = kind != node["_type"]
    if kind == "catalog" or (kind == "database" and not is_collection and node["label"] != database):
        return
    if is_collection:
        path = f"{parents}/"
        request(f"/browser/{kind}/obj{path}")
        request(f"/browser/{kind}/stats{path}")
        children = data(f"/browser/{kind}/nodes{path}")
    else:
        visited.add(kind)
        path = f"{parents}/{node['_id']}"
        if kind == "database":
            data(f"/browser/database/connect{path}", {})
        for tab in TABS:
            # For a superuser, this tab reads the role's password, which Atoll does not reveal.
            if (kind, tab) != ("role", "sql"):
                request(f"/browser/{kind}/{tab}{path}")
        if kind in ("server", "database"):
            ids = path.removeprefix("/1")
            for panel in ("activity", "locks", "prepared"):
                request(f"/dashboard/{panel}{ids}")
            request(f"/dashboard/dashboard_stats{ids}?chart_names={GRAPHS}")
        children = data(f"/browser/{kind}/children{path}") if node.get("inode") and kind != "partition" else []
    for child in children:
        visit(child, parents if is_collection else path)


def run_query(server, sql):
    databases = data(f"/browser/database/nodes/1/{server}/")
    oid = next(node["_id"] for node in databases if node["label"] == database)
    request(f"/sqleditor/initialize/sqleditor/7/1/{server}/{oid}", {"dbname": database})
    request("/sqleditor/query_tool/start/7", {"sql": sql})
    while (result := data("/sqleditor/poll/7"))["status"] == "Busy":
        pass
    return result["result"]


request("/browser/")
headers["X-pgA-CSRFToken"] = re.search(r"csrf_token'\] = '([^']+)'", request("/browser/js/utils.js"))[1]
definition = {"name": "Atoll", "gid": 1, "db": database, "connection_params": [], "role": None, "service": None}
definition |= {"host": os.environ["PGHOST"], "port": int(os.environ["PGPORT"]), "username": os.environ["PGUSER"]}
server = json.loads(request("/browser/server/obj/1/", definition))["node"]
data(f"/browser/server/connect/1/{server['_id']}", {"password": "unused"})
visit(server, "/1")
request(f"/dashboard/config/{server['_id']}")
print(*failures, sep="\n")
assert run_query(server["_id"], "SELECT id, m FROM app.t") == [[1, "ok"]]
expected = {"table", "column", "index", "view", "mview", "function", "sequence", "trigger", "type", "domain", "role"}
assert expected <= visited, expected - visited
sys.exit(1 if failures else 0)
