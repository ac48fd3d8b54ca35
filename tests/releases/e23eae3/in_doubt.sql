\set acknowledged 'ARRAY[6, 5, 3, 5, 5, 7, 4, 10, 3, 5, 5, 4]'
\ir ../e23eae3/transfers.sql
