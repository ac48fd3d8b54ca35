-- Result cache TTLs for each class of data. A write invalidates the affected results immediately.
ALTER TABLE popular_rank SET (cache_ttl = '10 min');
ALTER TABLE articles SET (cache_ttl = '10 min');
ALTER TABLE users SET (cache_ttl = '5 min');
ALTER TABLE reads SET (cache_ttl = '1 min');
ALTER TABLE be_read SET (cache_ttl = '30 s');
