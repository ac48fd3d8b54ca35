-- The objects of a migration in the source. Its state is in views, because a publication FOR ALL TABLES would send the
-- rows of a table to subscribers that lack it.
CREATE SCHEMA atoll_migration;
CREATE VIEW atoll_migration.slot AS SELECT text '' AS slot;
-- It has a value after the cutover. Unlike a row, the value is visible to transactions with older snapshots.
CREATE SEQUENCE atoll_migration.closed;
-- Runs before each statement that writes. It has an argument for hash partitions, whose TRUNCATE is not published.
CREATE FUNCTION atoll_migration.gate() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM pg_advisory_xact_lock_shared(GATE_LOCK);
    IF pg_sequence_last_value('atoll_migration.closed') IS NOT NULL THEN
        RAISE read_only_sql_transaction USING MESSAGE = 'cannot write, because the database has moved to Atoll';
    ELSIF TG_OP = 'TRUNCATE' AND TG_NARGS > 0 THEN
        RAISE feature_not_supported
            USING MESSAGE = 'cannot truncate a hash partition while the database moves to Atoll';
    END IF;
    RETURN NULL;
END $$;
