CREATE TABLE docs (id int PRIMARY KEY, views int, body text, image bytea, data jsonb, tags int[], gone text);
CREATE INDEX ON docs USING gin (tags);
INSERT INTO docs
SELECT id, 0, 'é' || repeat(md5(id::text), n), decode(repeat(md5(n::text), n), 'hex'),
  jsonb_build_object('text', repeat(md5(id::text), n)), ARRAY(SELECT generate_series(id, least(n, 1200))), repeat('x', 32 * n)
FROM (VALUES (1, 2), (2, 200), (3, 1100), (4, 3000)) v (id, n);
ALTER TABLE docs DROP COLUMN gone;
UPDATE docs SET views = 1 WHERE id = 4;
