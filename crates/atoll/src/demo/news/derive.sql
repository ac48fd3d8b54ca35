-- Materialized views over the reads table. They are refreshed every minute if there are new reads.

-- counts: reads and distinct readers per article, replicated on both sites
CREATE MATERIALIZED VIEW be_read
    WITH (sites = 'beijing, hongkong', replication = 'all', on_replica_down = 'catch_up', refresh = '1 min') AS
SELECT aid, count(*) AS read_num, count(DISTINCT uid) AS reader_num,
       count(CASE WHEN agree THEN 1 END) AS agree_num, count(CASE WHEN comment THEN 1 END) AS comment_num,
       count(CASE WHEN share THEN 1 END) AS share_num, max(read_at) AS last_read
FROM reads GROUP BY aid;

-- ranks: the five most-read articles of each period
CREATE MATERIALIZED VIEW popular_rank PARTITION BY LIST (granularity)
    WITH (on_replica_down = 'catch_up', refresh = '1 min') AS
SELECT granularity, period, rank, aid, read_num
FROM (SELECT granularity, period, aid, read_num,
             row_number() OVER (PARTITION BY granularity, period ORDER BY read_num DESC, aid) AS rank
      FROM (SELECT 'daily' AS granularity, date_trunc('day', read_at) AS period, aid, count(*) AS read_num FROM reads GROUP BY 2, 3
            UNION ALL SELECT 'weekly', date_trunc('week', read_at), aid, count(*) FROM reads GROUP BY 2, 3
            UNION ALL SELECT 'monthly', date_trunc('month', read_at), aid, count(*) FROM reads GROUP BY 2, 3) AS counted) AS ranked
WHERE rank <= 5
WITH NO DATA;

-- daily ranks: stored on one site
CREATE TABLE popular_daily PARTITION OF popular_rank FOR VALUES IN ('daily') TABLESPACE beijing;

-- longer ranks: weekly and monthly ranks, stored on the other site
CREATE TABLE popular_longer PARTITION OF popular_rank FOR VALUES IN ('weekly', 'monthly') TABLESPACE hongkong;

-- ranking: computes the ranks
REFRESH MATERIALIZED VIEW popular_rank;
