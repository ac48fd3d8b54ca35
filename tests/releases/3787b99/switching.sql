\set acknowledged 'ARRAY[4, 3, 4, 3, 4, 3, 4, 5, 4, 4, 4, 3]'
\ir ../e23eae3/transfers.sql
