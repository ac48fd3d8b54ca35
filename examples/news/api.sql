-- Users. Each user is stored on the site of their region.
CREATE ENDPOINT POST '/api/users' STATUS 201 RETURNS ROW AS
    INSERT INTO users (uid, name, region, dept, created) VALUES (:uid, :name, :region, :dept, now()) RETURNING uid, region;
CREATE ENDPOINT GET '/api/users' AS
    SELECT uid, name, region, dept FROM users WHERE :region IS NULL OR region = :region ORDER BY uid LIMIT 100;

-- Articles, with their read counts.
CREATE ENDPOINT POST '/api/articles' STATUS 201 RETURNS ROW AS
    INSERT INTO articles (aid, title, category, abstract, created) VALUES (:aid, :title, :category, :abstract, now()) RETURNING aid, category;
CREATE ENDPOINT GET '/api/articles' AS
    SELECT aid, title, category FROM articles WHERE :category IS NULL OR category = :category ORDER BY aid LIMIT 100;
CREATE ENDPOINT GET '/api/articles/{aid}' RETURNS ROW AS
    SELECT a.aid, a.title, a.category, a.abstract, a.text, a.image, a.video,
           coalesce(b.read_num, 0) AS read_num, coalesce(b.agree_num, 0) AS agree_num
    FROM articles a LEFT JOIN be_read b USING (aid) WHERE a.aid = :aid;

-- Reads. Post an array to insert several at once. Counts and ranks are updated within a minute.
CREATE ENDPOINT POST '/api/reads' STATUS 201 AS
    INSERT INTO reads (rid, uid, aid, read_at, agree, share)
    SELECT (r ->> 'rid')::bigint, r ->> 'uid', r ->> 'aid', coalesce((r ->> 'read_at')::timestamp, now()), (r ->> 'agree')::boolean, (r ->> 'share')::boolean
    FROM jsonb_array_elements(:request_body) AS t(r);
CREATE ENDPOINT GET '/api/users/{uid}/reads' AS
    SELECT r.read_at, a.aid, a.title FROM reads r JOIN articles a USING (aid) WHERE r.uid = :uid ORDER BY r.read_at DESC, r.rid LIMIT 100;

-- The five most-read articles of the last day, week or month.
CREATE ENDPOINT GET '/api/popular/{granularity}' AS
    SELECT p.rank, p.read_num, a.aid, a.title, a.category FROM popular_rank p JOIN articles a USING (aid)
    WHERE p.granularity = :granularity AND p.period = (SELECT max(period) FROM popular_rank WHERE granularity = :granularity)
    ORDER BY p.rank;
