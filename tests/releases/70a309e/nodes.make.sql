-- The nodes were then killed. A slot waits for prepared transactions, so they come last.
\ir new.make.sql
\ir ../3787b99/nodes.make.sql
