-- A slot waits for prepared transactions, so they come last.
\ir ../e23eae3/data.make.sql
\ir new.make.sql
\ir ../3787b99/new.make.sql
