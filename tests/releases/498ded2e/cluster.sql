SELECT name, value FROM atoll.cluster_settings WHERE name IN ('replace_after', 'drained_nodes') ORDER BY name;
SELECT count(*), sum(balance) FROM accounts;
CREATE TABLE events_2 PARTITION OF events FOR VALUES IN (2);
INSERT INTO events VALUES (2);
SELECT id FROM events ORDER BY id;
CREATE TABLE later (id int) WITH (fragments = 1);
SELECT name, sites FROM atoll.fragments ORDER BY name;
VERIFY TABLE accounts;
