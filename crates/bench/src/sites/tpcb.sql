-- The pgbench transaction, with accounts chosen as TPC-B specifies: 85% belong to the teller's branch, the rest to
-- another branch.
\set tid random(1, 10 * :scale)
\set bid (:tid - 1) / 10 + 1
\set abid :bid
\if :scale > 1 and random(1, 100) > 85
\set abid (:bid + random(0, :scale - 2)) % :scale + 1
\endif
\set aid (:abid - 1) * 100000 + random(1, 100000)
\set delta random(-999999, 999999)
BEGIN;
UPDATE pgbench_accounts SET abalance = abalance + :delta WHERE aid = :aid;
SELECT abalance FROM pgbench_accounts WHERE aid = :aid;
UPDATE pgbench_tellers SET tbalance = tbalance + :delta WHERE tid = :tid;
UPDATE pgbench_branches SET bbalance = bbalance + :delta WHERE bid = :bid;
INSERT INTO pgbench_history (tid, bid, aid, delta, mtime) VALUES (:tid, :bid, :aid, :delta, CURRENT_TIMESTAMP);
END;
