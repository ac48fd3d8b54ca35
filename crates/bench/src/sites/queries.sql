-- aggregate over all reads
SELECT agree, count(*), sum(read_time_s), min(read_at), max(read_at) FROM reads GROUP BY agree ORDER BY agree;
-- three-way join across both servers, users of one grade
SELECT u.region, a.category, count(*), sum(r.read_time_s)
FROM reads r JOIN users u ON u.uid = r.uid JOIN articles a ON a.aid = r.aid
WHERE u.grade = 'grade1' AND a.language = 'en'
GROUP BY u.region, a.category ORDER BY u.region, a.category;
-- three-way join across both servers, all users
SELECT u.region, a.category, count(*), sum(r.read_time_s)
FROM reads r JOIN users u ON u.uid = r.uid JOIN articles a ON a.aid = r.aid
GROUP BY u.region, a.category ORDER BY u.region, a.category;
