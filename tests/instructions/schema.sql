-- The tables of scripts/count-instructions.
CREATE TABLE customers (id int PRIMARY KEY, name text NOT NULL, email text NOT NULL, city text);
CREATE TABLE orders (id int PRIMARY KEY, customer_id int NOT NULL REFERENCES customers, placed timestamptz NOT NULL, status text NOT NULL);
CREATE TABLE items (id int PRIMARY KEY, order_id int NOT NULL REFERENCES orders, product text NOT NULL, quantity int NOT NULL, price numeric(10,2) NOT NULL);
INSERT INTO customers SELECT i, 'customer ' || i, 'c' || i || '@example.com', 'city ' || i % 50 FROM generate_series(1, 1000) g(i);
INSERT INTO orders SELECT i, i * 7919 % 1000 + 1, timestamptz '2026-01-01' + i * interval '1 minute', 'sent' FROM generate_series(1, 10000) g(i);
INSERT INTO items SELECT i, i * 6997 % 10000 + 1, 'product ' || i % 200, i % 5 + 1, i % 1000 + 0.99 FROM generate_series(1, 30000) g(i);
CREATE INDEX ON orders (customer_id);
CREATE INDEX ON items (order_id);
CREATE TABLE texts (id int PRIMARY KEY, k int NOT NULL, c char(120) NOT NULL);
INSERT INTO texts SELECT i, i * 37 % 500, repeat(md5(i::text), 3) FROM generate_series(1, 1100) g(i);
CREATE TABLE accounts (id int PRIMARY KEY, balance int NOT NULL, filler char(84));
INSERT INTO accounts SELECT i, 0, '' FROM generate_series(1, 1000) g(i);
CREATE TABLE tellers (id int PRIMARY KEY, balance int NOT NULL, filler char(84));
INSERT INTO tellers SELECT i, 0, '' FROM generate_series(1, 1000) g(i);
CREATE TABLE branches (id int PRIMARY KEY, balance int NOT NULL, filler char(88));
INSERT INTO branches SELECT i, 0, '' FROM generate_series(1, 1000) g(i);
CREATE TABLE history (account int, delta int, at timestamp);
ANALYZE;
