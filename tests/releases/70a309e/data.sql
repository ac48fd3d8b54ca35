\ir ../3787b99/data.sql
\ir new.sql
