-- Further objects for comparing the system catalogs. It runs after every_object.sql.
CREATE TYPE shape AS (name text COLLATE "C", sides int[], mood app.mood);
CREATE DOMAIN code AS varchar(4)[];
CREATE TABLE typed OF pair;
CREATE TABLE wide (a smallint, b real, c char(3), d bit(4), e time(2), f interval, g uuid, h inet, i bytea, j point,
  k money, l xml, m tsvector, n int[], o macaddr, p int8range, q name, r oid, PRIMARY KEY (c, g));
CREATE TABLE child (c char(3), g uuid, n bigint, t int REFERENCES u, FOREIGN KEY (c, g) REFERENCES wide MATCH FULL);
CREATE UNIQUE INDEX ON child (n) WHERE n > 0;
CREATE INDEX ON child USING hash (g);
CREATE INDEX ON wide USING gist (p);
CREATE INDEX ON wide USING brin (a);
CREATE TABLE listed (k text, n int CHECK (n > 0)) PARTITION BY LIST (k);
CREATE TABLE listed_a PARTITION OF listed FOR VALUES IN ('a');
CREATE TRIGGER tg AFTER INSERT ON listed FOR EACH ROW EXECUTE FUNCTION touch();
CREATE FUNCTION spread(VARIADIC n int[], OUT low int, OUT high int) LANGUAGE sql STABLE AS 'SELECT 1, 2';
CREATE OPERATOR === (leftarg = int, rightarg = int, function = plus);
GRANT ALL ON SEQUENCE app.s TO reader WITH GRANT OPTION;
GRANT USAGE ON TYPE shape TO reader;
ALTER TABLE child OWNER TO reader;
ALTER ROLE reader SET work_mem = '8MB';
COMMENT ON ROLE reader IS 'R';
