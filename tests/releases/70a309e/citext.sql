-- The indexes must not change the results. The second subquery of each pair can use none.
SET enable_seqscan = off;
SELECT (SELECT count(*) FROM words WHERE c = 'a' COLLATE "de-x-icu")
     = (SELECT count(*) FILTER (WHERE c = 'a' COLLATE "de-x-icu") FROM words);
SELECT (SELECT count(*) FROM words WHERE (c = 'B' COLLATE "de-x-icu") = true)
     = (SELECT count(*) FILTER (WHERE c = 'B' COLLATE "de-x-icu") FROM words);
