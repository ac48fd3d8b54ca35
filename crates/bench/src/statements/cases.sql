-- a row by key
-- parameter: 1 + n % :orders
SELECT * FROM orders WHERE id = $1;

-- a row by a unique column
-- parameter: md5('o' || 1 + n % :orders)
SELECT id FROM orders WHERE token = $1;

-- a row by an expression index
-- parameter: 'Person' || 1 + n % :users || '@example.com'
SELECT id FROM users WHERE lower(email) = lower($1);

-- the smallest and largest key
SELECT min(id), max(id) FROM orders;

-- the latest twenty, with a join
SELECT o.id, u.name FROM orders o JOIN users u ON u.id = o.user_id ORDER BY o.placed DESC LIMIT 20;

-- a page after a key
-- parameter: to_timestamp(120 * (n % :orders))
SELECT id FROM orders WHERE (placed, id) > ($1, 0) ORDER BY placed, id LIMIT 20;

-- a page after an offset
SELECT id, amount FROM orders ORDER BY id OFFSET 5000 LIMIT 20;

-- 1,000 keys
-- parameter: ARRAY(SELECT DISTINCT 1 + (n + i * 7919) % (:orders) FROM generate_series(1, 1000) i ORDER BY 1)
SELECT count(amount) FROM orders WHERE id = ANY ($1);

-- the children of 100 parents
-- parameter: ARRAY(SELECT DISTINCT 1 + (n + i * 7919) % (:users) FROM generate_series(1, 100) i ORDER BY 1)
SELECT count(amount) FROM orders WHERE user_id = ANY ($1);

-- a rare value
-- parameter: 'failed'
SELECT count(amount) FROM orders WHERE status = $1;

-- a count by an index
SELECT count(*) FROM orders WHERE status = 'pending';

-- the sum of one day
-- parameter: to_timestamp(120 * (n % :orders))
-- parameter: to_timestamp(120 * (n % :orders + 720))
SELECT sum(amount) FROM orders WHERE placed >= $1 AND placed < $2;

-- OR of two indexes
-- parameter: n % (:users / 100)
-- parameter: 1 + n % :users
SELECT id FROM users WHERE team = $1 OR manager = $2 ORDER BY id;

-- EXISTS with LIMIT
SELECT id FROM users u WHERE EXISTS (SELECT FROM orders WHERE user_id = u.id AND status = 'pending')
ORDER BY id LIMIT 20;

-- the latest twenty of some parents
-- parameter: n % (:users / 100)
SELECT o.id FROM orders o JOIN users u ON u.id = o.user_id WHERE u.team = $1 ORDER BY o.placed DESC LIMIT 20;

-- a count for each parent
-- parameter: n % (:users / 100)
SELECT id, (SELECT count(*) FROM orders WHERE user_id = u.id) FROM users u WHERE team = $1 ORDER BY id;

-- LATERAL with LIMIT
-- parameter: n % (:users / 100)
SELECT u.id, o.id FROM users u, LATERAL (SELECT id FROM orders WHERE user_id = u.id ORDER BY placed DESC LIMIT 1) o
WHERE team = $1 ORDER BY u.id;

-- DISTINCT ON
-- parameter: 1 + n % :users
-- parameter: 51 + n % :users
SELECT DISTINCT ON (user_id) id FROM orders WHERE user_id BETWEEN $1 AND $2 ORDER BY user_id, placed DESC;

-- nested JSON
-- parameter: 1 + n % :users
SELECT json_agg(page ORDER BY id)::jsonb FROM (
    SELECT id, (SELECT json_agg(o.id ORDER BY o.id) FROM orders o WHERE o.user_id = u.id) AS orders
    FROM users u WHERE id > $1 ORDER BY id LIMIT 20
) page;

-- a recursive subtree
-- parameter: 64 + n % 27
WITH RECURSIVE staff AS (
    SELECT id FROM users WHERE id = $1 UNION ALL SELECT u.id FROM users u JOIN staff ON u.manager = staff.id
) SELECT count(*) FROM staff;

-- a page by name
-- parameter: to_hex(16 + n % 185)
SELECT id FROM users WHERE name > $1 ORDER BY name LIMIT 20;

-- LIKE with a prefix
-- parameter: to_hex(256 + n % 3745) || '%'
SELECT count(*) FROM users WHERE name LIKE $1;

-- ILIKE by trigrams
-- parameter: '%' || to_hex(65536 + n % 800000) || '%'
SELECT count(*) FROM users WHERE name ILIKE $1;

-- containment in jsonb
-- parameter: jsonb_build_object('theme', 'theme' || n % 1000)
SELECT count(*) FROM users WHERE settings @> $1;

-- containment in an array
-- parameter: ARRAY['label' || 20 + n % 680]
SELECT count(*) FROM users WHERE labels @> $1;

-- full-text search
-- parameter: 'topic' || n % 900 || ' group3'
SELECT count(*) FROM users WHERE to_tsvector('english', profile) @@ plainto_tsquery('english', $1);

-- overlapping ranges
-- parameter: int4range(10 * (n % :users)::int, 10 * (n % :users)::int + 40)
SELECT count(*) FROM bookings WHERE period && $1;

-- one of 120 partitions
-- parameter: 1 + n % :users
-- parameter: (1 + n % :users) % 120
SELECT value FROM events WHERE id = $1 AND day = $2;

-- all of 120 partitions
-- parameter: 1 + n % :users
SELECT value FROM events WHERE id = $1;

-- a function for each row
-- parameter: n % (:users / 100)
SELECT sum(turnover(id)) FROM users WHERE team = $1;

-- a PL/pgSQL loop
SELECT sum_of_thirds(20000);

-- an export of a tenth of a table
SELECT * FROM orders WHERE id <= :orders / 10 ORDER BY id;

-- small columns beside large values
SELECT id, views FROM articles ORDER BY id;

-- an update beside a large value
-- parameter: 1 + n % (:orders / 1000)
UPDATE articles SET views = views + 1 WHERE id = $1;

-- an update by key
-- parameter: 1 + n % :orders
UPDATE orders SET amount = amount + 1 WHERE id = $1;

-- an insert with a unique and a foreign key
-- parameter: :orders + 1 + n
-- parameter: 1 + n % :users
INSERT INTO orders VALUES ($1, $2, 'shipped', 1, 'epoch', gen_random_uuid(), 'r') ON CONFLICT DO NOTHING;

-- an upsert of 500 rows
-- parameter: ARRAY(SELECT DISTINCT 2 + (n + i * 7919) % (:orders / 10 - 1) FROM generate_series(1, 500) i ORDER BY 1)
INSERT INTO counters SELECT unnest($1::int[]), 1 ON CONFLICT (id) DO UPDATE SET value = counters.value + 1;

-- an update from an array
-- parameter: ARRAY(SELECT DISTINCT 2 + (n + i * 7919) % (:orders / 10 - 1) FROM generate_series(1, 200) i ORDER BY 1)
UPDATE counters SET value = 1 FROM unnest($1::int[]) changed (id) WHERE counters.id = changed.id;

-- a trigger on 100 rows
INSERT INTO notes (value) SELECT generate_series(1, 100);

-- three savepoints
-- parameter: 2 + n % (:orders / 10 - 3)
BEGIN;
SAVEPOINT step;
UPDATE counters SET value = value + 1 WHERE id = $1;
RELEASE step;
SAVEPOINT step;
UPDATE counters SET value = value + 1 WHERE id = $1 + 1;
RELEASE step;
SAVEPOINT step;
UPDATE counters SET value = value + 1 WHERE id = $1 + 2;
RELEASE step;
COMMIT;

-- a cascading delete
-- parameter: n % (:users / 100)
BEGIN;
DELETE FROM users WHERE team = $1;
ROLLBACK;

-- an update of a tenth of a table
UPDATE orders SET remark = remark WHERE id <= :orders / 10;

-- a range with a row that was often updated
-- before: DO $$ BEGIN FOR i IN 1..:orders / 32 LOOP UPDATE counters SET value = i WHERE id = 1; COMMIT; END LOOP; END $$
SELECT count(*) FROM counters WHERE id < 5;

-- a job in a queue that has had many
-- before: DO $$ BEGIN FOR i IN 1..20 LOOP INSERT INTO jobs (task) SELECT 'x' FROM generate_series(1, :orders / 40); COMMIT; DELETE FROM jobs; COMMIT; END LOOP; END $$
-- before: VACUUM jobs
INSERT INTO jobs (task) VALUES ('x');
DELETE FROM jobs WHERE id = (SELECT id FROM jobs WHERE due <= now() ORDER BY due LIMIT 1 FOR UPDATE SKIP LOCKED);

-- a poll of that queue
SELECT id FROM jobs ORDER BY id LIMIT 1;

-- an advisory lock
-- parameter: 1 + n % :users
SELECT pg_try_advisory_xact_lock($1::bigint);

-- a notification
SELECT pg_notify('channel', 'payload');

-- a temporary table
-- unprepared
CREATE TEMP TABLE scratch (value int);
INSERT INTO scratch VALUES (1);
DROP TABLE scratch;

-- CREATE and DROP TABLE
-- unprepared
CREATE TABLE scratch (id serial PRIMARY KEY, name text UNIQUE);
DROP TABLE scratch;

-- TRUNCATE
-- unprepared
INSERT INTO history (content) VALUES (NULL);
TRUNCATE history;

-- a new column with a default
-- run limit: 1500
-- unprepared
ALTER TABLE orders ADD extra int NOT NULL DEFAULT 0;
ALTER TABLE orders DROP extra;

-- an index build
-- unprepared
CREATE INDEX by_amount ON orders (amount);
DROP INDEX by_amount;

-- the columns of a table in pg_attribute
SELECT attname::text FROM pg_attribute WHERE attrelid = 'users'::regclass AND attnum > 0 ORDER BY attnum;

-- the same in information_schema
SELECT column_name::text FROM information_schema.columns WHERE table_name = 'users' ORDER BY ordinal_position;

-- a new connection
-- connect
SELECT 1;
