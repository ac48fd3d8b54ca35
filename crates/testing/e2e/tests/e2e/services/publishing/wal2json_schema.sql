-- The tables whose changes are compared with those of the original wal2json.
CREATE SCHEMA "Other";
CREATE TYPE "Mood" AS ENUM ('sad', 'glad');
CREATE DOMAIN amount AS numeric(8, 2);
CREATE DOMAIN price AS amount;
CREATE DOMAIN switch AS bool;
CREATE TYPE pair AS (a int, b text);
CREATE TABLE types (
    id bigserial PRIMARY KEY, flag bool, small smallint NOT NULL DEFAULT 3, r real, f float8, n numeric(6, 2),
    v varchar(9) DEFAULT 'none', c char(3), letter "char", bits bit(3), bytes bytea, day date, at timestamptz(3),
    span interval, u uuid, j jsonb, list int[], o oid, mood "Mood", moods "Mood"[], total amount, cost price,
    lamp switch, "a ""pair""" pair, twice bigint GENERATED ALWAYS AS (id * 2) STORED
);
CREATE TABLE "Other"."a, b.*" (a int, b text);
ALTER TABLE "Other"."a, b.*" REPLICA IDENTITY FULL;
CREATE TABLE coded (id int NOT NULL, code text NOT NULL);
CREATE UNIQUE INDEX by_code ON coded (code);
ALTER TABLE coded REPLICA IDENTITY USING INDEX by_code;
CREATE TABLE parts (name text, id int, kind amount, PRIMARY KEY (kind, id)) PARTITION BY RANGE (id);
CREATE TABLE low PARTITION OF parts FOR VALUES FROM (0) TO (10);
CREATE TABLE high PARTITION OF parts FOR VALUES FROM (10) TO (100);
CREATE TABLE log (line text);
