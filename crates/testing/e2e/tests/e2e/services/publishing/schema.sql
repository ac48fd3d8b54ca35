-- The tables and publications whose messages are compared with PostgreSQL's.
CREATE SCHEMA "Other";
CREATE TYPE "Other".mood AS ENUM ('sad', 'glad');
CREATE DOMAIN amount AS numeric(8, 2);
CREATE TYPE pair AS (a int, b text);
CREATE TABLE types (
    id bigint PRIMARY KEY, gone int, flag bool, small smallint, f float8, n numeric(6, 2), v varchar(9), c char(3),
    bits bit(3), bytes bytea, day date, at timestamptz, span interval, u uuid, j jsonb, list int[], during int4range,
    mood "Other".mood, moods "Other".mood[], price amount, "select" pair,
    twice bigint GENERATED ALWAYS AS (id * 2) STORED
);
ALTER TABLE types DROP gone;
CREATE TABLE "Other"."Keyless" (a int, b text);
ALTER TABLE "Other"."Keyless" REPLICA IDENTITY FULL;
CREATE TABLE coded (id int PRIMARY KEY, code text NOT NULL, note text);
CREATE UNIQUE INDEX by_code ON coded (code);
ALTER TABLE coded REPLICA IDENTITY USING INDEX by_code;
CREATE TABLE parts (id int PRIMARY KEY, name text, secret text) PARTITION BY RANGE (id);
CREATE TABLE low PARTITION OF parts FOR VALUES FROM (0) TO (10);
CREATE TABLE high PARTITION OF parts FOR VALUES FROM (10) TO (100);
CREATE TABLE log (line text);
CREATE PUBLICATION listed FOR TABLE types, coded, parts, TABLES IN SCHEMA "Other";
CREATE PUBLICATION rooted FOR TABLE parts WITH (publish_via_partition_root);
CREATE PUBLICATION few FOR TABLE parts (id, name) WHERE (id < 3) WITH (publish_via_partition_root);
CREATE PUBLICATION odd FOR TABLE parts (id, name) WHERE (id % 2 = 1) WITH (publish_via_partition_root);
CREATE PUBLICATION inserts FOR ALL TABLES WITH (publish = 'insert');
