-- Runs before each statement that writes. It has an argument for hash partitions, whose TRUNCATE is not published.
CREATE OR REPLACE FUNCTION atoll_migration.gate() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    -- The subscription of the way back fires statement triggers only for TRUNCATE.
    IF TG_OP = 'TRUNCATE' THEN
        PERFORM FROM pg_stat_subscription WHERE pid = pg_backend_pid() AND subname = 'atoll_migration';
        IF FOUND THEN
            RETURN NULL;
        END IF;
    END IF;
    PERFORM pg_advisory_xact_lock_shared(GATE_LOCK);
    IF pg_sequence_last_value('atoll_migration.closed') IS NOT NULL THEN
        RAISE read_only_sql_transaction USING MESSAGE = 'cannot write, because the database has moved to Atoll';
    ELSIF TG_OP = 'TRUNCATE' AND TG_NARGS > 0 THEN
        RAISE feature_not_supported
            USING MESSAGE = 'cannot truncate a hash partition while the database moves to Atoll';
    END IF;
    RETURN NULL;
END $$;
