\ir ../3787b99/nodes.sql
\ir new.sql
