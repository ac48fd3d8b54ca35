SELECT id, views, length(body), octet_length(body), length(image) FROM docs ORDER BY id;
UPDATE docs SET views = views + 1;
UPDATE docs SET body = left(body, 5000) WHERE id = 4;
DELETE FROM docs WHERE id = 2;
SELECT id, views, md5(body), md5(image), md5(data::text), md5(tags::text) FROM docs ORDER BY id;
SELECT id FROM docs WHERE tags @> ARRAY[150] ORDER BY id;
VERIFY TABLE docs;
