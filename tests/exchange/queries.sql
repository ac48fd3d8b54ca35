-- Every join type, with the small input on either side.
SELECT o.id, c.name FROM orders o JOIN customers c ON c.id = o.customer;
SELECT o.id, c.id FROM orders o LEFT JOIN customers c ON c.id = o.customer AND c.region < o.total;
SELECT o.id, c.id FROM customers c LEFT JOIN orders o ON c.id = o.customer;
SELECT o.id, c.id FROM customers c FULL JOIN orders o ON c.id = o.customer;
SELECT id FROM customers WHERE id IN (SELECT customer FROM orders);
SELECT id FROM orders WHERE customer IN (SELECT region FROM customers);
SELECT id FROM customers c WHERE NOT EXISTS (SELECT FROM orders WHERE customer = c.id AND total > c.region * 7);
SELECT id FROM orders WHERE NOT EXISTS (SELECT FROM customers c WHERE c.id = customer);
SELECT id, EXISTS (SELECT FROM orders WHERE customer = c.id) FROM customers c;
SELECT count(*), sum(o.id * p.id) FROM orders o JOIN products p ON o.customer < p.price;
SELECT p.id, count(o.id) FROM products p LEFT JOIN orders o ON o.id < p.price GROUP BY 1;
SELECT a.id, b.id FROM orders a JOIN customers b ON a.customer IS NOT DISTINCT FROM b.region;

-- One NULL, or one row, on any node changes the result of NOT IN on all nodes.
SELECT id FROM customers WHERE id NOT IN (SELECT customer FROM orders WHERE id < 40);
SELECT id FROM orders WHERE customer NOT IN (SELECT id FROM customers WHERE name = 'name 1');
SELECT id FROM orders WHERE customer NOT IN (SELECT k FROM empty);
SELECT id FROM orders WHERE id < 9 OR customer IN (SELECT region FROM customers);

-- Empty inputs.
SELECT count(*), max(o.id) FROM empty e JOIN orders o ON o.customer = e.k;
SELECT o.id, e.id FROM empty e FULL JOIN orders o ON o.customer = e.k;

-- Co-location holds above other joins, but not for the NULLs that an outer join adds.
SELECT o.id, sum(price) FROM orders o JOIN lines ON order_id = o.id JOIN products p ON p.id = product GROUP BY 1;
SELECT order_id, count(*) FROM orders o LEFT JOIN lines ON order_id = o.id GROUP BY 1;
SELECT c.id, count(*) FROM orders o FULL JOIN customers c ON c.id = o.customer GROUP BY 1;
-- Both tables have six hash fragments, but on different nodes.
SELECT o.id, price FROM orders o JOIN products p USING (id);
SELECT o.id, n, price FROM orders o LEFT JOIN (lines JOIN products p ON p.id = product) ON order_id = o.id AND order_id = 7;

-- Each node has all regions, and must not return its own unmatched ones.
SELECT r.id, count(c.id), count(*) FROM regions r LEFT JOIN customers c ON c.region = r.id GROUP BY 1;
SELECT r.name, sum(total) FROM orders JOIN customers c ON c.id = customer FULL JOIN regions r ON r.id = region GROUP BY 1;

-- Inputs that only the session's node can read.
SELECT stars, n FROM ratings LEFT JOIN (SELECT customer, count(*) AS n FROM orders GROUP BY 1) o ON customer = id;
SELECT k, name, o.id FROM orders o FULL JOIN customers c ON c.id = customer RIGHT JOIN (VALUES (7), (99)) v (k)
    ON k = coalesce(c.id, 0);

-- Aggregates.
SELECT customer, count(*), sum(total), avg(total), min(note), bool_or(id > 99) FROM orders GROUP BY 1;
SELECT note, count(DISTINCT customer), count(DISTINCT total), count(*) FILTER (WHERE id > 50) FROM orders GROUP BY 1;
SELECT count(DISTINCT region), count(DISTINCT note) FROM orders JOIN customers c ON c.id = customer;
SELECT n, count(*) FROM (SELECT count(*) AS n FROM lines GROUP BY product) p GROUP BY 1 HAVING count(*) > 1;
SELECT note, customer % 3, sum(total) FROM orders GROUP BY ROLLUP (1, 2);
SELECT id FROM orders o WHERE total > (SELECT avg(total) FROM orders WHERE customer = o.customer);
SELECT id FROM orders WHERE total > (SELECT avg(price) FROM products);
SELECT id, (SELECT count(*) FROM orders WHERE customer = c.id) FROM customers c;

-- Windows, set operations, order and limits.
SELECT id, rank() OVER (PARTITION BY note ORDER BY total), sum(total) OVER (PARTITION BY customer) FROM orders;
SELECT customer, row_number() OVER (ORDER BY sum(total), customer) FROM orders GROUP BY 1;
SELECT customer FROM orders UNION SELECT price FROM products UNION SELECT id FROM regions;
SELECT id, count(*) FROM (SELECT id FROM orders UNION ALL SELECT id FROM products) u GROUP BY 1;
SELECT customer FROM orders EXCEPT SELECT region FROM customers;
SELECT o.id, name FROM orders o JOIN customers c ON c.id = customer ORDER BY name DESC, o.id;
SELECT o.id FROM orders o JOIN customers c ON c.id = customer ORDER BY region NULLS FIRST, o.id LIMIT 9 OFFSET 20;
SELECT count(*) FROM (SELECT FROM orders JOIN customers c ON c.id = customer LIMIT 70 OFFSET 3) l;
SELECT o.id, name FROM (SELECT * FROM orders ORDER BY total, id LIMIT 7) o JOIN customers c ON c.id = customer;

-- Equal values must meet on one node, whatever their representation.
SELECT count(*) FROM typed a JOIN typed b USING (f);
SELECT count(*) FROM typed a JOIN typed b USING (n, c);
SELECT count(*) FROM typed a JOIN typed b USING (i, j);
SELECT min(id), count(*) FROM typed GROUP BY f;
SELECT min(id), count(*) FROM typed GROUP BY a, u, b, m;
SELECT t.*, o.id FROM typed t JOIN orders o ON o.customer = t.id;

-- Tasks use the session's settings and role.
SET TimeZone = 'Europe/Berlin';
SET DateStyle = German;
SELECT date_trunc('day', t)::text, count(*) FROM typed JOIN orders ON customer = typed.id WHERE t < now() GROUP BY 1;
SET shop.note = 'b';
SET ROLE clerk;
SELECT o.id, name FROM orders o JOIN customers c ON c.id = customer;
