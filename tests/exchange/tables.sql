-- Tables with every placement. The keys have NULLs, duplicates and values without a partner.
SET atoll.distribute = off;
CREATE TYPE mood AS ENUM ('sad', 'fine', 'glad');
CREATE TABLE orders (id int PRIMARY KEY, customer int, total numeric(9, 2), note text) /*+ WITH (fragments = 6) */;
CREATE TABLE lines (order_id int, n int, product smallint, PRIMARY KEY (order_id, n))
    /*+ WITH (colocate_with = 'orders', colocate_on = 'order_id') */;
CREATE TABLE customers (id bigint PRIMARY KEY, region int, name text) /*+ WITH (replicas = 1, fragments = 5) */;
CREATE TABLE products (id int PRIMARY KEY, price int) /*+ WITH (sites = 'node3, node2', fragments = 6) */;
CREATE TABLE regions (id int PRIMARY KEY, name text) /*+ WITH (sites = 'main, node2, node3', replication = 'all') */;
CREATE TABLE ratings (id int PRIMARY KEY, stars int) /*+ WITH (replication = 'leaderless') */;
CREATE TABLE empty (id int PRIMARY KEY, k int) /*+ WITH (fragments = 3) */;
CREATE TABLE typed (
    id int PRIMARY KEY, f float8, n numeric, c char(4), i interval, j jsonb, a int[], t timestamptz, u uuid, b bytea,
    m mood
) /*+ WITH (fragments = 3) */;

-- local
INSERT INTO orders SELECT g, nullif(g * 7 % 43, 5), g * 13 % 100 / 4.0, nullif(chr(97 + g % 7), 'c')
FROM generate_series(1, 120) g;
-- local
INSERT INTO lines SELECT g, n, nullif(g * n % 23, 3) FROM generate_series(1, 120) g, generate_series(1, g % 4) n;
-- local
INSERT INTO customers SELECT g, nullif(g % 5, 4), 'name ' || g % 17 FROM generate_series(3, 50) g;
-- local
INSERT INTO products SELECT g, g * 3 % 11 FROM generate_series(2, 30) g;
INSERT INTO regions VALUES (0, 'north'), (1, 'south'), (2, NULL), (7, 'nowhere');
INSERT INTO ratings VALUES (1, 5), (7, 2), (99, 1);
-- local: equal values with different representations
INSERT INTO typed SELECT g, ('{0,-0,NaN,-NaN,1.5,Infinity}'::float8[])[g % 7], ('{1,1.0,1.00,2.5}'::numeric[])[g % 5],
    (ARRAY['a', 'a ', 'b'])[g % 4], ('{1 day,24 hours,1 month,30 days}'::interval[])[g % 5],
    (ARRAY['[1]', '[1.0]', '{}']::jsonb[])[g % 4], ARRAY[g % 3, NULL],
    timestamptz '2024-03-30 00:00+00' + g * interval '5 hours', md5((g % 6)::text)::uuid,
    decode(md5((g % 4)::text), 'hex'), ('{sad,fine,glad}'::mood[])[g % 4]
FROM generate_series(1, 40) g;

CREATE ROLE clerk;
GRANT ALL ON orders, customers TO clerk;
ALTER TABLE orders ENABLE ROW LEVEL SECURITY;
CREATE POLICY own ON orders USING (note = current_setting('shop.note'));
