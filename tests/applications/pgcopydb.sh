#!/usr/bin/env bash
# pgcopydb copies a database into another, in parallel and from one snapshot.
source "$(dirname "$0")/common.sh"

# Version 0.10 garbles the entries of comments, row security and NOT VALID checks in its list for pg_restore.
psql -Xq -v ON_ERROR_STOP=1 >/dev/null <<'SQL'
CREATE DATABASE copied;
CREATE TYPE mood AS ENUM ('sad', 'ok');
CREATE TABLE users (id serial PRIMARY KEY, name text UNIQUE, mood mood DEFAULT 'ok', profile jsonb);
CREATE TABLE posts (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), author int REFERENCES users, body text);
CREATE TABLE visits (id int, day date, PRIMARY KEY (id, day)) PARTITION BY RANGE (day);
CREATE TABLE visits_2020 PARTITION OF visits FOR VALUES FROM ('2020-01-01') TO ('2021-01-01');
CREATE INDEX ON users USING gin (profile);
CREATE INDEX ON posts (author);
CREATE VIEW authors AS SELECT DISTINCT author FROM posts;
INSERT INTO users (name, profile) SELECT 'user ' || n, jsonb_build_object('n', n) FROM generate_series(1, 100) n;
INSERT INTO posts (author, body) SELECT n % 100 + 1, md5(n::text) FROM generate_series(1, 1000) n;
INSERT INTO visits VALUES (1, '2020-05-05');
SELECT lo_from_bytea(7, 'abc');
SQL
target=postgresql://$PGUSER@$PGHOST:${ports[0]}/copied
pgcopydb clone --source "$DATABASE_URL" --target "$target" --dir "$work/pgcopydb" >pgcopydb.log 2>&1

# Each dump has its own random key and its own order of rows.
dump() { pg_dump "$1" | grep -v 'restrict ' | sort; }
diff <(dump "$DATABASE_URL") <(dump "$target")
PGDATABASE=copied expect 'SELECT count(*), lo_get(7) FROM posts' '1000|\x616263'
