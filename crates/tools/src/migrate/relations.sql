-- The relations that a migration moves. `in_hash` marks all members of a partition tree that has a hash key.
WITH relations AS (
    SELECT c.*, c.oid::regclass::text AS name, c.relkind IN ('r', 'p') AS is_table,
        EXISTS (SELECT FROM pg_partitioned_table
            WHERE pg_partition_root(partrelid) = pg_partition_root(c.oid) AND partstrat = 'h') AS in_hash
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE n.nspname !~ '^pg_' AND n.nspname NOT IN ('information_schema', 'atoll_migration')
)
