\ir ../e23eae3/data.make.sql
\ir new.make.sql
