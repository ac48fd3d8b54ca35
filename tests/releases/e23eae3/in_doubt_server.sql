\set acknowledged 'ARRAY[6, 6, 6, 6, 7, 6, 6, 6, 6, 6, 6, 6]'
SELECT string_agg(n::text, ',' ORDER BY id) FROM accounts;
SELECT id, length(body), stars FROM notes ORDER BY id; SELECT id FROM notes WHERE stars = 5;
\ir ../e23eae3/transfers.sql
