-- Client c pays from account 2c on the home site to account 2c + 1 in a group, and stores a receipt there.
CREATE SITE m1 ENGINE embedded; CREATE SITE m2 ENGINE embedded; CREATE SITE m3 ENGINE embedded;
CREATE SITE small ENGINE quorum OPTIONS (members 'm1, m2, m3');
CREATE SITE large ENGINE quorum OPTIONS (members 'm2, m3, m1');
CREATE TABLE accounts (id int PRIMARY KEY, region text, n int) PARTITION BY LIST (region);
CREATE TABLE payers PARTITION OF accounts FOR VALUES IN ('payer') TABLESPACE main;
CREATE TABLE payees PARTITION OF accounts FOR VALUES IN ('payee') TABLESPACE small;
CREATE TABLE others PARTITION OF accounts FOR VALUES IN ('other') TABLESPACE large;
CREATE INDEX ON accounts (n);
CREATE TABLE receipts (client int) TABLESPACE small;
INSERT INTO accounts SELECT g, CASE g % 2 WHEN 0 THEN 'payer' ELSE 'payee' END, 1000 FROM generate_series(0, 23) g;
-- One large transaction changes these rows and the definition of their table.
INSERT INTO accounts VALUES (101, 'other', 0);
CREATE TABLE notes (id int PRIMARY KEY, body text) TABLESPACE large;
INSERT INTO notes VALUES (1, 'kept'), (2, 'deleted');
