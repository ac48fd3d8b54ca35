-- The tables that scripts/train adds to those of tests/instructions.
CREATE TABLE notes (id serial PRIMARY KEY, k int NOT NULL, body char(120) NOT NULL, pad char(60) NOT NULL DEFAULT '');
INSERT INTO notes (k, body) SELECT i * 37 % 500, repeat(md5(i::text), 3) FROM generate_series(1, 1100) g(i);
CREATE INDEX ON notes (k);

CREATE TABLE stores (region smallint, id int, name varchar(20) NOT NULL, tax decimal(4,2), revenue decimal(14,2), next_sale int, PRIMARY KEY (region, id));
CREATE TABLE stock (region smallint, id int, quantity smallint, price decimal(5,2), label varchar(50), PRIMARY KEY (region, id));
CREATE TABLE sales (region smallint, store int, id int, placed timestamp, shipped timestamp, PRIMARY KEY (region, store, id), FOREIGN KEY (region, store) REFERENCES stores);
CREATE TABLE sale_lines (region smallint, store int, sale int, number smallint, product int, amount decimal(8,2), PRIMARY KEY (region, store, sale, number), FOREIGN KEY (region, store, sale) REFERENCES sales, FOREIGN KEY (region, product) REFERENCES stock);
CREATE TABLE unshipped (region smallint, store int, sale int, PRIMARY KEY (region, store, sale));
INSERT INTO stores SELECT 1, i, 'store ' || i % 10, 0.19, 0, 1 FROM generate_series(1, 20) g(i);
INSERT INTO stock SELECT 1, i, 50, i % 100 + 0.99, md5(i::text) FROM generate_series(1, 1100) g(i);
CREATE INDEX ON stores (region, name);
CREATE INDEX ON sale_lines (region, product);

CREATE TABLE visits (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, token uuid NOT NULL DEFAULT gen_random_uuid(), email text NOT NULL UNIQUE, count int NOT NULL DEFAULT 1, details jsonb, seen timestamptz NOT NULL DEFAULT now());
ANALYZE;
