-- Increments from both sides of a network partition are added together.
CREATE TABLE carts (user_id text, item text, n counter, PRIMARY KEY (user_id, item)) PARTITION BY HASH (user_id)
  WITH (fragments = 4, replicas = 3, replication = 'leaderless', conflict = 'crdt');

-- Concurrent writes are both kept as siblings until a client resolves the conflict.
CREATE TABLE notes (id int PRIMARY KEY, body text) WITH (fragments = 1, replicas = 3, replication = 'leaderless', conflict = 'vector');

-- The last write wins. This is the default table for requests under /data and /cluster/actions.
CREATE TABLE records (partition_key text, clustering_key text, value text, color text, PRIMARY KEY (partition_key, clustering_key))
  PARTITION BY RANGE (partition_key) WITH (sites = 'main, node2, node3', replication = 'leaderless', conflict = 'lww');
CREATE TABLE records_0 PARTITION OF records FOR VALUES FROM (MINVALUE) TO ('m') WITH (sites = 'main, node2, node3');
CREATE TABLE records_1 PARTITION OF records FOR VALUES FROM ('m') TO (MAXVALUE) WITH (sites = 'main, node2, node3');
CREATE INDEX ON records (color);
