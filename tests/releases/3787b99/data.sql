\ir ../e23eae3/data.sql
\ir new.sql
