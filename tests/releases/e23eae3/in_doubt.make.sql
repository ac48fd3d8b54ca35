-- Client c pays from account 2c to account 2c + 1 in the default groups, and stores a receipt on node 2 alone.
CREATE TABLE accounts (id int PRIMARY KEY, region text, n int);
CREATE INDEX ON accounts (n);
CREATE TABLE receipts (client int) TABLESPACE node2;
INSERT INTO accounts SELECT g, 'any', 1000 FROM generate_series(0, 23) g;
-- An open transaction on this table postpones the switch of its group in release 0.4.0.
CREATE TABLE hold (id int) TABLESPACE default_2;
