-- This release compared `c` with these literals as text.
CREATE EXTENSION citext;
CREATE TABLE words (id int PRIMARY KEY, c citext);
INSERT INTO words VALUES (1, 'A'), (2, 'a'), (3, 'b');
CREATE INDEX ON words (id) WHERE c = 'a' COLLATE "de-x-icu";
CREATE INDEX ON words ((c = 'B' COLLATE "de-x-icu"));
