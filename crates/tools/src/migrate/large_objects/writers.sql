-- The open and the prepared transactions that have written in this database, apart from autovacuum's.
SELECT backend_xid FROM pg_stat_activity
WHERE datname = current_database() AND backend_xid IS NOT NULL AND usesysid IS NOT NULL
UNION ALL SELECT transaction FROM pg_prepared_xacts WHERE database = current_database()
