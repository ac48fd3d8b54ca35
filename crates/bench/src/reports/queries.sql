-- Query: referral depth
WITH RECURSIVE tree AS (
    SELECT id, 0 AS depth FROM customers WHERE referrer_id IS NULL
    UNION ALL
    SELECT c.id, t.depth + 1 FROM tree t JOIN customers c ON c.referrer_id = t.id
)
SELECT depth, count(*) FROM tree GROUP BY depth ORDER BY depth;

-- Query: revenue by top category
WITH RECURSIVE tree AS (
    SELECT id, name AS root FROM categories WHERE parent_id IS NULL
    UNION ALL
    SELECT c.id, t.root FROM tree t JOIN categories c ON c.parent_id = t.id
)
SELECT t.root, sum(i.quantity * p.list_price)
FROM tree t JOIN products p ON p.category_id = t.id JOIN order_items i ON i.product_id = p.id
GROUP BY t.root ORDER BY t.root;

-- Query: category paths
WITH RECURSIVE paths AS (
    SELECT id AS leaf, parent_id, name AS path FROM categories
    UNION ALL
    SELECT p.leaf, c.parent_id, c.name || ' / ' || p.path FROM paths p JOIN categories c ON c.id = p.parent_id
)
SELECT leaf, path FROM paths WHERE parent_id IS NULL ORDER BY length(path) DESC, leaf LIMIT 20;

-- Query: last three orders of each customer
SELECT c.country, count(*), sum(recent.total)
FROM customers c,
    LATERAL (SELECT total FROM orders o WHERE o.customer_id = c.id ORDER BY placed DESC, id DESC LIMIT 3) recent
GROUP BY c.country ORDER BY c.country;

-- Query: largest order of each customer
SELECT c.id, c.name, largest.id, largest.total
FROM customers c LEFT JOIN LATERAL (
    SELECT id, total FROM orders o WHERE o.customer_id = c.id ORDER BY total DESC, id LIMIT 1
) largest ON true
ORDER BY largest.total DESC NULLS LAST, c.id LIMIT 20;

-- Query: months since the last visit
SELECT (date '2026-01-01' - last_visit::date) / 30 AS months, count(*)
FROM (
    SELECT (SELECT occurred FROM events e WHERE e.customer_id = c.id ORDER BY occurred DESC LIMIT 1) AS last_visit
    FROM customers c
) visits
GROUP BY 1 ORDER BY 1;

-- Query: events by JSON field
SELECT payload ->> 'type', count(*), count(DISTINCT customer_id) FROM events GROUP BY 1 ORDER BY 1;

-- Query: nested JSON fields
SELECT payload -> 'device' ->> 'os', payload -> 'device' ->> 'browser', count(*), avg(duration_ms)
FROM events GROUP BY 1, 2 ORDER BY 1, 2;

-- Query: JSON containment
SELECT date_trunc('month', occurred)::date, count(*) FROM events
WHERE payload @> '{"type": "checkout", "device": {"os": "ios"}}'
-- DuckDB: WHERE json_contains(payload, '{"type": "checkout", "device": {"os": "ios"}}')
GROUP BY 1 ORDER BY 1;

-- Query: numbers in JSON
SELECT payload ->> 'campaign', sum((payload ->> 'cart_items')::int), avg((payload ->> 'cart_value')::numeric)
FROM events
WHERE payload ? 'campaign'
-- DuckDB: WHERE json_exists(payload, 'campaign')
GROUP BY 1 ORDER BY 1;

-- Query: join on a JSON field
SELECT c.profile ->> 'plan', o.status, count(*), sum(o.total)
FROM customers c JOIN orders o ON o.customer_id = c.id
WHERE (c.profile ->> 'newsletter')::boolean
GROUP BY 1, 2 ORDER BY 1, 2;

-- Query: standard deviations
SELECT c.country, avg(o.total), stddev(o.total), var_pop(o.total)
FROM orders o JOIN customers c ON c.id = o.customer_id GROUP BY 1 ORDER BY 1;

-- Query: correlation
SELECT line, corr(price::float8, product_id), regr_slope(price::float8, product_id), stddev_pop(quantity)
FROM order_items GROUP BY line ORDER BY line;

-- Query: latency percentiles
SELECT date_trunc('month', occurred)::date,
    percentile_cont(0.5) WITHIN GROUP (ORDER BY duration_ms),
    percentile_cont(0.95) WITHIN GROUP (ORDER BY duration_ms),
    percentile_cont(0.99) WITHIN GROUP (ORDER BY duration_ms)
FROM events GROUP BY 1 ORDER BY 1;

-- Query: median order
SELECT status, percentile_disc(0.5) WITHIN GROUP (ORDER BY total), min(total), max(total)
FROM orders GROUP BY status ORDER BY status;

-- Query: orders by tag
SELECT tag, count(*), sum(total) FROM orders, unnest(tags) AS t (tag) GROUP BY tag ORDER BY tag;

-- Query: words in product names
SELECT word, sum(quantity)
FROM (
    SELECT unnest(string_to_array(p.name, ' ')) AS word, i.quantity
    FROM order_items i JOIN products p ON p.id = i.product_id WHERE i.line = 1
) words
GROUP BY word ORDER BY 2 DESC, word LIMIT 20;

-- Query: order histories as text
SELECT history, count(*)
FROM (SELECT string_agg(left(status, 1), '' ORDER BY placed, id) AS history FROM orders GROUP BY customer_id) histories
GROUP BY history ORDER BY 2 DESC, history LIMIT 20;

-- Query: baskets as arrays
SELECT array_length(basket, 1), count(*), count(DISTINCT basket[1])
FROM (SELECT array_agg(product_id ORDER BY line) AS basket FROM order_items GROUP BY order_id) baskets
GROUP BY 1 ORDER BY 1;

-- Query: spending within 30 days
SELECT customer_id, max(spent)
FROM (
    SELECT customer_id,
        sum(total) OVER (PARTITION BY customer_id ORDER BY placed RANGE interval '30 days' PRECEDING) AS spent
    FROM orders
) spending
GROUP BY customer_id ORDER BY 2 DESC, customer_id LIMIT 20;

-- Query: moving average over a week
SELECT date_trunc('month', placed)::date, max(average), max(orders)
FROM (
    SELECT placed, avg(total) OVER week AS average, count(*) OVER week AS orders FROM orders
    WINDOW week AS (ORDER BY placed RANGE interval '7 days' PRECEDING)
) weeks
GROUP BY 1 ORDER BY 1;

-- Query: sessions
SELECT sessions, count(*)
FROM (
    SELECT count(*) FILTER (WHERE previous IS NULL OR occurred - previous > interval '30 minutes') AS sessions
    FROM (
        SELECT customer_id, occurred, lag(occurred) OVER (PARTITION BY customer_id ORDER BY occurred) AS previous
        FROM events
    ) steps
    GROUP BY customer_id
) customers
GROUP BY sessions ORDER BY sessions LIMIT 50;

-- Query: best sellers of each country
SELECT country, product_id, units
FROM (
    SELECT c.country, i.product_id, sum(i.quantity) AS units,
        row_number() OVER (PARTITION BY c.country ORDER BY sum(i.quantity) DESC, i.product_id) AS place
    FROM order_items i JOIN orders o ON o.id = i.order_id JOIN customers c ON c.id = o.customer_id
    GROUP BY c.country, i.product_id
) ranking
WHERE place <= 3 ORDER BY country, place;

-- Query: deciles of customers
SELECT decile, count(*), min(spent), sum(spent)
FROM (
    SELECT sum(total) AS spent, ntile(10) OVER (ORDER BY sum(total)) AS decile FROM orders GROUP BY customer_id
) deciles
GROUP BY decile ORDER BY decile;

-- Query: revenue in one currency
SELECT status, sum(total * exchange_rate), avg(total / exchange_rate), sum(round(total * 0.19, 2))
FROM orders GROUP BY status ORDER BY status;

-- Query: discounts
SELECT p.category_id, sum(i.quantity * i.price), sum(i.quantity * (p.list_price - i.price))
FROM order_items i JOIN products p ON p.id = i.product_id
WHERE i.price < p.list_price * 0.95
GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 20;

-- Query: most frequent prices
SELECT price, count(*), sum(quantity) FROM order_items GROUP BY price ORDER BY 2 DESC, price LIMIT 20;

-- Query: histogram of order totals
SELECT floor(total / 50) * 50, count(*), count(DISTINCT total) FROM orders GROUP BY 1 ORDER BY 1;

-- Query: revenue by formatted month
SELECT
    to_char(placed, 'YYYY-MM'),
    -- DuckDB: strftime(placed, '%Y-%m'),
    count(*), sum(total) FILTER (WHERE status <> 'cancelled')
FROM orders GROUP BY 1 ORDER BY 1;

-- Query: busiest hours of the week
SELECT
    to_char(occurred, 'Dy HH24:00'),
    -- DuckDB: strftime(occurred, '%a %H:00'),
    count(*)
FROM events GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 20;

-- Query: epoch buckets
SELECT (floor(extract(epoch FROM occurred) / 21600) * 21600)::bigint, count(*), max(duration_ms)
FROM events GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 20;

-- Query: URLs that match a pattern
SELECT count(*), avg(duration_ms) FROM events
WHERE url ~ '^/(products|search)/[0-9]*7\?ref=(mail|ad)$';

-- Query: URLs without their numbers
SELECT regexp_replace(url, '[0-9]+', ':id', 'g'), count(*), avg(duration_ms) FROM events GROUP BY 1 ORDER BY 1;

-- Query: revenue by mail domain
SELECT
    substring(c.email FROM '@(.*)$'),
    -- DuckDB: regexp_extract(c.email, '@(.*)$', 1),
    count(*), sum(o.total)
FROM orders o JOIN customers c ON c.id = o.customer_id
WHERE c.name ILIKE '%a%'
GROUP BY 1 ORDER BY 1;

-- Query: retention of cohorts
SELECT date_trunc('quarter', c.signed_up)::date, date_trunc('quarter', o.placed)::date, count(DISTINCT c.id)
FROM customers c JOIN orders o ON o.customer_id = c.id GROUP BY 1, 2 ORDER BY 1, 2;

-- Query: subtotals
SELECT c.country, o.status, count(*), sum(o.total)
FROM orders o JOIN customers c ON c.id = o.customer_id
GROUP BY ROLLUP (c.country, o.status) ORDER BY 1, 2;
