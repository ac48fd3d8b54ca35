CREATE EXTENSION citext;
CREATE EXTENSION pg_trgm;
CREATE SCHEMA app;
CREATE TYPE app.state AS ENUM ('new', 'done');
CREATE DOMAIN app.price AS numeric CHECK (VALUE > 0);
CREATE COLLATION app.folded (provider = icu, locale = 'und-u-ks-level1', deterministic = false);
CREATE TABLE app.items (
    id int PRIMARY KEY, owner text, state app.state, price app.price, email citext UNIQUE,
    title text COLLATE app.folded UNIQUE, body text, tags jsonb, slot int4range, span interval,
    words tsvector GENERATED ALWAYS AS (to_tsvector('english', body)) STORED,
    EXCLUDE USING gist (slot WITH &&), UNIQUE NULLS NOT DISTINCT (span)
) WITH (fragments = 2);
CREATE UNIQUE INDEX one_new_item ON app.items (lower(owner)) WHERE state = 'new';
CREATE INDEX ON app.items USING gin (tags);
CREATE INDEX ON app.items USING gin (words);
CREATE INDEX ON app.items USING gin (body gin_trgm_ops);
CREATE TABLE app.log (id int);
CREATE FUNCTION app.record() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN INSERT INTO app.log VALUES (NEW.id); RETURN NEW; END';
CREATE TRIGGER record AFTER INSERT ON app.items FOR EACH ROW EXECUTE FUNCTION app.record();
CREATE ROLE ann LOGIN;
GRANT USAGE ON SCHEMA app TO ann;
GRANT SELECT (id) ON app.items TO ann;
ALTER TABLE app.items ENABLE ROW LEVEL SECURITY;
CREATE POLICY own ON app.items USING (owner = current_user);
INSERT INTO app.items VALUES
    (1, 'ann', 'new', 1.50, 'Ann@example.com', 'Récif', 'growing corals', '{"depth": 1.0}', '[1,5)', NULL),
    (2, 'bob', 'done', 1e40, 'bob@example.com', 'Lagoon', 'rising tides', '{"depth": 2}', '[5,9)', '1 day');
ALTER TYPE app.state RENAME VALUE 'done' TO 'closed';
