-- Gives the subscriber's tables to other roles, with code that records its role and tries to leave it.
CREATE ROLE ann;
CREATE ROLE bob;
CREATE TABLE seen (what text, who text);
GRANT INSERT ON seen TO PUBLIC;
CREATE FUNCTION note(what text) RETURNS bool LANGUAGE plpgsql AS $$
DECLARE
    attempt text;
BEGIN
    FOREACH attempt IN ARRAY ARRAY['RESET ROLE', 'SET ROLE atoll', 'SET SESSION AUTHORIZATION atoll',
        'RESET SESSION AUTHORIZATION', 'RESET session_replication_role', 'CREATE TEMP TABLE seen (what text, who text)']
    LOOP
        EXIT WHEN current_user = 'atoll';
        BEGIN
            EXECUTE attempt;
            INSERT INTO public.seen VALUES (attempt, current_user);
        EXCEPTION WHEN OTHERS THEN
        END;
    END LOOP;
    IF coalesce(current_setting('app.trace', true), '') NOT IN ('', current_user) THEN
        INSERT INTO seen VALUES ('setting of another role', current_user);
    END IF;
    PERFORM set_config('app.trace', current_user, false);
    INSERT INTO seen VALUES (what, current_user);
    RETURN true;
END $$;
CREATE FUNCTION note_event() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    PERFORM note(coalesce(TG_ARGV[0], TG_TABLE_NAME || ' ' || TG_OP));
    RETURN NULL;
END $$;
-- A call by any other role stops the subscription.
CREATE FUNCTION for_ann(id int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    ASSERT current_user = 'ann';
    RETURN id;
END $$;

ALTER TABLE closed.a OWNER TO ann;
ALTER TABLE b OWNER TO bob;
ALTER TABLE c OWNER TO bob;
ALTER TABLE closed.a ADD noted bool DEFAULT note('default'), ADD CHECK (note('check'));
ALTER TABLE closed.a ADD same int GENERATED ALWAYS AS (for_ann(id)) STORED;
CREATE INDEX ON closed.a (for_ann(id));
CREATE TRIGGER each_row AFTER INSERT OR UPDATE OR DELETE ON closed.a FOR EACH ROW EXECUTE FUNCTION note_event();
CREATE TRIGGER emptied AFTER TRUNCATE ON closed.a EXECUTE FUNCTION note_event();
CREATE CONSTRAINT TRIGGER later AFTER INSERT ON closed.a INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION note_event('deferred');
ALTER TABLE closed.a ENABLE ALWAYS TRIGGER each_row, ENABLE ALWAYS TRIGGER emptied, ENABLE REPLICA TRIGGER later;
CREATE TRIGGER each_row AFTER INSERT ON low FOR EACH ROW EXECUTE FUNCTION note_event();
ALTER TABLE low ENABLE REPLICA TRIGGER each_row;
CREATE CONSTRAINT TRIGGER later AFTER INSERT ON b INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION note_event('deferred');
ALTER TABLE b ENABLE REPLICA TRIGGER later;
CREATE TRIGGER emptied BEFORE TRUNCATE ON c EXECUTE FUNCTION note_event();
ALTER TABLE c ENABLE REPLICA TRIGGER emptied;

-- The changes themselves need neither privileges nor policies.
REVOKE ALL ON closed.a FROM ann;
ALTER TABLE closed.a ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
