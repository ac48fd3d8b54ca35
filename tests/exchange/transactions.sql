-- Tasks see the transaction's own writes, in replica groups and on the nodes' sites.
BEGIN;
INSERT INTO orders VALUES (201, 60, 1, 'new'), (202, 61, 2, 'new'), (203, 7, 3, 'new');
INSERT INTO customers VALUES (60, 1, 'new'), (61, 2, 'new');
UPDATE orders SET customer = 60 WHERE id % 10 = 0;
DELETE FROM customers WHERE id % 4 = 3;
SELECT o.id, c.id, total FROM orders o FULL JOIN customers c ON c.id = customer;

SAVEPOINT s;
UPDATE orders SET total = total + 1;
DELETE FROM customers WHERE region = 1;
SELECT region, sum(total) FROM orders JOIN customers c ON c.id = customer GROUP BY 1;
ROLLBACK TO s;
SELECT region, sum(total) FROM orders JOIN customers c ON c.id = customer GROUP BY 1;

-- A statement does not see the rows that it writes.
SET atoll.distribute = shuffle;
INSERT INTO orders SELECT a.id * 1000 + b.id, a.customer, b.total, a.note FROM orders a JOIN orders b USING (customer);
UPDATE customers c SET region = n FROM (SELECT customer, count(*) AS n FROM orders GROUP BY 1) o WHERE customer = c.id;
DELETE FROM orders WHERE id > 200 AND customer IN (SELECT region FROM customers);
SELECT region, count(*), sum(total) FROM orders JOIN customers c ON c.id = customer GROUP BY 1;

-- A cursor does not see later writes. It has more rows than it reads ahead.
DECLARE pairs CURSOR FOR SELECT a.id, b.id FROM orders a JOIN orders b USING (note);
MOVE 10 IN pairs;
DELETE FROM orders WHERE id > 200;
MOVE ALL IN pairs;
ROLLBACK;
SELECT region, count(*), sum(total) FROM orders JOIN customers c ON c.id = customer GROUP BY 1;

-- Other nodes do not have uncommitted definitions in their catalogs.
BEGIN;
CREATE TABLE sums /*+ WITH (fragments = 3) */ AS SELECT customer, sum(total) AS total FROM orders GROUP BY 1;
ALTER TABLE customers ADD COLUMN bonus int DEFAULT 4;
CREATE TEMPORARY TABLE chosen (region int);
INSERT INTO chosen VALUES (1), (2);
SELECT id, total + bonus FROM sums JOIN customers ON id = customer JOIN chosen USING (region);
ROLLBACK;
