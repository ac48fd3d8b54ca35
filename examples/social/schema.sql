-- User actions arrive as events and are processed in order.
-- `atoll up --site bus=kafka://localhost:9092` stores them in Kafka.
CREATE SITE bus;
CREATE TOPIC events (kind text NOT NULL, user_id varchar(255) NOT NULL, post_id uuid, content text)
    WITH (retention = '7 days') TABLESPACE bus;

-- Three shards. `atoll up --site shard0=postgres://…` stores one in an external database.
CREATE SITE shard0;
CREATE SITE shard1;
CREATE SITE shard2;

CREATE TABLE posts (
    id uuid PRIMARY KEY,
    user_id varchar(255) NOT NULL,
    content text NOT NULL,
    created_at timestamp NOT NULL
) PARTITION BY HASH (id) WITH (fragments = 3, sites = 'shard0, shard1, shard2');
CREATE INDEX ON posts (user_id);

-- Comments are co-located with their post.
CREATE TABLE comments (
    id uuid,
    post_id uuid NOT NULL REFERENCES posts,
    user_id varchar(255) NOT NULL,
    content text NOT NULL,
    created_at timestamp NOT NULL,
    PRIMARY KEY (post_id, id)
) WITH (colocate_with = 'posts', colocate_on = 'post_id');

CREATE TABLE likes (
    post_id uuid NOT NULL REFERENCES posts,
    user_id varchar(255) NOT NULL,
    created_at timestamp NOT NULL,
    PRIMARY KEY (post_id, user_id)
) WITH (colocate_with = 'posts', colocate_on = 'post_id');

-- A single consumer handles all event types, because a comment must be applied after its post.
CREATE CONSUMER shards ON events AS $$
    INSERT INTO posts SELECT event_id, user_id, content, event_at FROM events WHERE kind = 'post';
    INSERT INTO comments SELECT event_id, post_id, user_id, content, event_at FROM events WHERE kind = 'comment';
    INSERT INTO likes SELECT post_id, user_id, event_at FROM events WHERE kind = 'like' ON CONFLICT DO NOTHING;
$$;
