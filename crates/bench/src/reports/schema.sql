CREATE TABLE customers (
    id int PRIMARY KEY,
    name text NOT NULL,
    email text NOT NULL,
    country text NOT NULL,
    referrer_id int,
    signed_up timestamptz NOT NULL,
    -- DuckDB: signed_up timestamp NOT NULL,
    profile jsonb NOT NULL
    -- DuckDB: profile json NOT NULL
);

CREATE TABLE categories (
    id int PRIMARY KEY,
    parent_id int,
    name text NOT NULL
);

CREATE TABLE products (
    id int PRIMARY KEY,
    category_id int NOT NULL,
    name text NOT NULL,
    list_price numeric(10, 2) NOT NULL
);

CREATE TABLE orders (
    id int PRIMARY KEY,
    customer_id int NOT NULL,
    placed timestamptz NOT NULL,
    -- DuckDB: placed timestamp NOT NULL,
    status text NOT NULL,
    total numeric NOT NULL,
    -- DuckDB: total numeric(12, 2) NOT NULL,
    exchange_rate numeric NOT NULL,
    -- DuckDB: exchange_rate numeric(6, 4) NOT NULL,
    tags text[] NOT NULL
    -- DuckDB: tag_text text NOT NULL, tags text[] AS (string_split(trim(tag_text, '{}'), ','))
);

CREATE TABLE order_items (
    order_id int,
    line int,
    product_id int NOT NULL,
    quantity int NOT NULL,
    price numeric NOT NULL,
    -- DuckDB: price numeric(12, 2) NOT NULL,
    PRIMARY KEY (order_id, line)
);

CREATE TABLE events (
    id bigint PRIMARY KEY,
    customer_id int NOT NULL,
    occurred timestamptz NOT NULL,
    -- DuckDB: occurred timestamp NOT NULL,
    url text NOT NULL,
    duration_ms int NOT NULL,
    payload jsonb NOT NULL
    -- DuckDB: payload json NOT NULL
);

CREATE INDEX ON customers (referrer_id);
CREATE INDEX ON categories (parent_id);
CREATE INDEX ON products (category_id);
CREATE INDEX ON orders (customer_id, placed);
CREATE INDEX ON order_items (product_id);
CREATE INDEX ON events (customer_id, occurred);
