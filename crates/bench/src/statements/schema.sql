CREATE EXTENSION pg_trgm;

CREATE TABLE users (
    id bigint PRIMARY KEY, email text NOT NULL, name text NOT NULL, team int NOT NULL, manager bigint,
    settings jsonb, labels text[], profile text
);
INSERT INTO users
SELECT i, 'Person' || i || '@example.com', md5('u' || i), i % (:users / 100), nullif(i / 8, 0),
       jsonb_build_object('theme', 'theme' || i % 1000, 'logins', i), ARRAY['label' || i % 700, 'label' || i % 13],
       'topic' || i % 900 || ' and group' || i % 31 || ' of ' || md5('p' || i)
FROM generate_series(1, :users) i;
CREATE UNIQUE INDEX ON users (lower(email));
CREATE INDEX ON users (name);
CREATE INDEX ON users (team);
CREATE INDEX ON users (manager);
CREATE INDEX ON users USING gin (settings);
CREATE INDEX ON users USING gin (labels);
CREATE INDEX ON users USING gin (to_tsvector('english', profile));
CREATE INDEX ON users USING gin (name gin_trgm_ops);

CREATE TABLE orders (
    id bigint PRIMARY KEY, user_id bigint NOT NULL, status text NOT NULL, amount numeric(10, 2),
    placed timestamptz NOT NULL, token uuid NOT NULL, remark text
);
INSERT INTO orders
SELECT i, 1 + i * 6997::bigint % :users,
       CASE WHEN i % 5000 = 1 THEN 'failed' WHEN i % 10 = 0 THEN 'pending' ELSE 'shipped' END,
       i % 1009 / 3.0, to_timestamp(120 * i), md5('o' || i)::uuid, repeat('r', 60)
FROM generate_series(1, :orders) i;
CREATE INDEX ON orders (user_id, placed);
CREATE INDEX ON orders (placed, id);
CREATE INDEX ON orders (status);
CREATE UNIQUE INDEX ON orders (token);
ALTER TABLE orders ADD FOREIGN KEY (user_id) REFERENCES users ON DELETE CASCADE;

CREATE TABLE bookings (id int PRIMARY KEY, period int4range);
INSERT INTO bookings SELECT i, int4range(10 * i, 10 * i + 15) FROM generate_series(1, :users) i;
CREATE INDEX ON bookings USING gist (period);

CREATE TABLE counters (id int PRIMARY KEY, value int NOT NULL);
INSERT INTO counters SELECT i, 0 FROM generate_series(1, :orders / 10) i;

CREATE TABLE jobs (id bigserial PRIMARY KEY, due timestamptz NOT NULL DEFAULT now(), task text);
CREATE INDEX ON jobs (due);

CREATE TABLE articles (id int PRIMARY KEY, views int NOT NULL, body text);
INSERT INTO articles
SELECT i, 0, (SELECT string_agg(md5(i || ' ' || part), '') FROM generate_series(1, 8000) part)
FROM generate_series(1, :orders / 1000) i;

CREATE TABLE events (id bigint NOT NULL, day int NOT NULL, value int) PARTITION BY RANGE (day);
DO $$ BEGIN FOR day IN 0..119 LOOP
    EXECUTE format('CREATE TABLE events_%s PARTITION OF events FOR VALUES FROM (%s) TO (%s)', day, day, day + 1); END LOOP; END $$;
INSERT INTO events SELECT i, i % 120, i FROM generate_series(1, :users) i;
CREATE INDEX ON events (id);

CREATE TABLE notes (id bigserial PRIMARY KEY, value int, modified timestamptz);
CREATE TABLE history (id bigserial PRIMARY KEY, content jsonb);
CREATE FUNCTION keep_history() RETURNS trigger LANGUAGE plpgsql AS
    $$ BEGIN NEW.modified := now(); INSERT INTO history (content) VALUES (to_jsonb(NEW)); RETURN NEW; END $$;
CREATE TRIGGER keep_history BEFORE INSERT ON notes FOR EACH ROW EXECUTE FUNCTION keep_history();

CREATE FUNCTION turnover(buyer bigint) RETURNS numeric STABLE LANGUAGE plpgsql AS
    $$ BEGIN RETURN (SELECT sum(amount) FROM orders WHERE user_id = buyer); END $$;
CREATE FUNCTION sum_of_thirds(last int) RETURNS bigint LANGUAGE plpgsql AS
    $$ DECLARE total bigint := 0; BEGIN
        FOR i IN 1..last LOOP IF i % 3 = 0 THEN total := total + i; END IF; END LOOP; RETURN total; END $$;
