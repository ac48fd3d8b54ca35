-- Fills the tables of pgbench, and adds one object for each case that a migration treats specially.
INSERT INTO pgbench_branches VALUES (1, 0);
INSERT INTO pgbench_tellers SELECT generate_series(1, 10), 1, 0;
INSERT INTO pgbench_accounts SELECT generate_series(1, 100000, 50), 1, 0, '';
ALTER TABLE pgbench_history REPLICA IDENTITY FULL, ADD id bigint GENERATED ALWAYS AS IDENTITY;
CREATE TABLE "Hashed" (k int PRIMARY KEY, at timestamptz, f float8, j jsonb) PARTITION BY HASH (k);
CREATE TABLE even PARTITION OF "Hashed" FOR VALUES WITH (MODULUS 2, REMAINDER 0);
CREATE TABLE odd PARTITION OF "Hashed" FOR VALUES WITH (MODULUS 2, REMAINDER 1);
INSERT INTO "Hashed" SELECT k, now(), k / 7.0, '{"b": 1, "a": null}' FROM generate_series(1, 20) k;
CREATE SEQUENCE unused;
ALTER SEQUENCE unused RESTART 42;
CREATE MATERIALIZED VIEW total AS SELECT count(*) AS n FROM "Hashed";
CREATE ROLE tellers;
CREATE ROLE teller LOGIN IN ROLE tellers;
GRANT SELECT, INSERT, UPDATE ON pgbench_accounts, pgbench_branches, pgbench_tellers, pgbench_history TO tellers;
GRANT SELECT ON "Hashed", even, odd TO tellers;
GRANT CREATE ON DATABASE postgres TO tellers;
ALTER DATABASE postgres SET timezone = 'Asia/Tokyo';
