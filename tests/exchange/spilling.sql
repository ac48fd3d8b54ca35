-- The view has 38 MB, and each node has 16 MiB of query memory.
CREATE TABLE seeds (id int PRIMARY KEY, seed text);
-- local
INSERT INTO seeds SELECT g, md5((g % 2900)::text) FROM generate_series(1, 3000) g;
-- local
CREATE VIEW wide AS SELECT id, repeat(seed, 400) AS s FROM seeds;

SET atoll.distribute = shuffle;
SELECT count(*), sum(a.id * b.id) FROM wide a JOIN wide b USING (s);
SELECT n, count(*) FROM (SELECT count(*) AS n FROM wide GROUP BY s) g GROUP BY 1;

-- The planner underestimates the input that it broadcasts.
SET atoll.distribute = on;
SELECT count(*), sum(a.id * b.id) FROM wide a JOIN wide b USING (s) WHERE a.id % 2 = 0;
