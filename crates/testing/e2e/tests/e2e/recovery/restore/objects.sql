CREATE SITE s1 ENGINE embedded;
CREATE SITE s2 ENGINE embedded;
CREATE SITE s3 ENGINE embedded;
CREATE ROLE ann LOGIN;
CREATE SCHEMA shop AUTHORIZATION ann;
CREATE TYPE shop.state AS ENUM ('new', 'sent');
ALTER TYPE shop.state ADD VALUE 'paid' BEFORE 'sent';
CREATE DOMAIN price AS numeric(10, 2) CHECK (VALUE >= 0);
CREATE FUNCTION fold(text) RETURNS text IMMUTABLE RETURN lower($1);
CREATE TABLE customers (id serial PRIMARY KEY, region int, name text CHECK (customers.name <> ''))
    PARTITION BY LIST (region);
CREATE TABLE customers_east PARTITION OF customers FOR VALUES IN (0) TABLESPACE s1;
CREATE TABLE elsewhere PARTITION OF customers DEFAULT TABLESPACE s2;
CREATE UNIQUE INDEX by_name ON customers (fold(name));
CREATE TABLE orders (
    id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, customer int, state shop.state, net price,
    gross numeric(10, 2) GENERATED ALWAYS AS (net * 2) STORED
) WITH (colocate_with = 'customers', colocate_on = 'customer');
ALTER TABLE orders SET SCHEMA shop;
CREATE INDEX by_name ON shop.orders (state);
CREATE TABLE notes (note text, tags text[]) WITH (fragments = 4, replicas = 2, sites = 's1, s2, s3');
CREATE TABLE amounts (n numeric PRIMARY KEY, doc jsonb) WITH (sites = 's3');
CREATE INDEX ON amounts USING gin (doc);
CREATE TABLE votes (id int PRIMARY KEY, n int) WITH (replication = 'quorum', sites = 's1, s2, s3');
CREATE TABLE likes (id int PRIMARY KEY, n counter)
    WITH (replication = 'leaderless', conflict = 'crdt', write_quorum = 2, read_quorum = 2, sites = 's1, s2, s3');
CREATE TABLE visits (page int, id int, PRIMARY KEY (page, id)) PARTITION BY HASH (page) WITH (fragments = 2);
ALTER TABLE visits SALT KEY (1) INTO 3 BUCKETS;
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN INSERT INTO notes VALUES ('customer', ARRAY[NEW.region::text, NULL]); RETURN NEW; END $$;
CREATE TRIGGER noted AFTER INSERT ON customers FOR EACH ROW EXECUTE FUNCTION note();
ALTER TABLE customers ENABLE ROW LEVEL SECURITY;
CREATE POLICY east ON customers TO ann USING (region = 0);
GRANT SELECT ON customers TO ann;
COMMENT ON TABLE customers IS 'People who buy';
CREATE TOPIC clicks (page int);
CREATE TABLE clicked (page int);
CREATE CONSUMER copy_clicks ON clicks AS INSERT INTO clicked SELECT page FROM clicks;
INSERT INTO clicks (page) VALUES (1), (2);
INSERT INTO customers (region, name) SELECT g % 3, 'Name ' || g FROM generate_series(1, 9) g;
INSERT INTO shop.orders (customer, state, net)
    SELECT 1 + g % 9, (enum_range(NULL::shop.state))[1 + g % 3], g FROM generate_series(1, 20) g;
INSERT INTO amounts VALUES (1.0, '{"a": 1.50}'), (2.50, '[]'), ('NaN', NULL);
INSERT INTO votes SELECT g, g FROM generate_series(1, 5) g;
INSERT INTO likes SELECT g, g FROM generate_series(1, 5) g;
INSERT INTO visits SELECT g % 2, g FROM generate_series(1, 12) g;
CREATE VIEW sales AS SELECT region, sum(net) FROM customers c JOIN shop.orders o ON o.customer = c.id GROUP BY 1;
CREATE MATERIALIZED VIEW stored_sales AS TABLE sales;
CREATE TYPE light AS ENUM ('red');
CREATE TABLE states (state light);
CREATE TABLE state_rows (stored states);
CREATE DATABASE other;
