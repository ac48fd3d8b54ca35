-- For how long answers are kept, by the class of data that they read. A write ends them at once.
ALTER TABLE popular_rank SET (cache_ttl = '10 min');
ALTER TABLE articles SET (cache_ttl = '10 min');
ALTER TABLE users SET (cache_ttl = '5 min');
ALTER TABLE reads SET (cache_ttl = '1 min');
ALTER TABLE be_read SET (cache_ttl = '30 s');
