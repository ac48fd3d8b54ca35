-- The regions, seen from this node
SELECT to_region, round_trip_us / 1000 AS round_trip_ms FROM atoll.regions
WHERE region = gateway_region() AND to_region <> region ORDER BY 1;

-- What each table survives
SELECT table_name, kind, region, survives FROM atoll.table_regions ORDER BY 1, 3;

-- A local user
SELECT uid, name, region FROM users WHERE region = 'hongkong' AND uid = 'u1';

-- A user in another region
SELECT uid, name, region FROM users WHERE region = 'singapore' AND uid = 'u2';

-- An article, from this region's copy
SELECT aid, title FROM articles WHERE aid = 'a0';

-- A local user's reads with their articles
SELECT a.title, r.read_at
FROM reads r JOIN articles a USING (aid)
WHERE r.region = 'hongkong' AND r.uid = 'u1'
ORDER BY r.read_at DESC, r.rid LIMIT 5;

-- A local write, whose commit needs a timestamp from the primary region
UPDATE users SET obtained_credits = obtained_credits + 1 WHERE region = 'hongkong' AND uid = 'u1'
RETURNING uid, obtained_credits;

-- A report on all regions
SELECT region, count(*) AS read_num FROM reads GROUP BY region ORDER BY region;
