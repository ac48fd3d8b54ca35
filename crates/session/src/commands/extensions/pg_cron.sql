-- The built-in extension pg_cron. `jobs/cron` runs the jobs.
--
-- Invariant: only a superuser can make a job run as another role. The functions that change jobs run as their owner,
-- so each compares the job's role with atoll.calling_role(). A trigger guards the table against other writers.

DO $$
BEGIN
    PERFORM atoll.check_cron_database();
    -- Another role's overload could otherwise run with the privileges of the functions below.
    IF EXISTS (SELECT FROM pg_catalog.pg_proc p JOIN pg_catalog.pg_namespace n ON n.oid = p.pronamespace
               WHERE n.nspname = 'cron')
        OR NOT (SELECT r.rolsuper FROM pg_catalog.pg_namespace n JOIN pg_catalog.pg_roles r ON r.oid = n.nspowner
                WHERE n.nspname = 'cron')
    THEN
        RAISE duplicate_schema USING MESSAGE = 'schema "cron" already exists',
            DETAIL = 'The extension needs a schema that belongs to a superuser and has no functions.';
    END IF;
END $$;

CREATE SEQUENCE cron.jobid_seq;
CREATE SEQUENCE cron.runid_seq;

CREATE TABLE cron.job (
    jobid bigint PRIMARY KEY DEFAULT nextval('cron.jobid_seq'),
    schedule text NOT NULL,
    command text NOT NULL,
    nodename text NOT NULL DEFAULT 'localhost',
    nodeport integer NOT NULL DEFAULT coalesce(inet_server_port(), 5432),
    database text NOT NULL DEFAULT current_database(),
    username text NOT NULL DEFAULT current_user,
    active boolean NOT NULL DEFAULT true,
    jobname text,
    CONSTRAINT jobname_username_uniq UNIQUE (jobname, username)
);

CREATE TABLE cron.job_run_details (
    jobid bigint,
    runid bigint PRIMARY KEY DEFAULT nextval('cron.runid_seq'),
    job_pid integer,
    database text,
    username text,
    command text,
    status text,
    return_message text,
    start_time timestamptz,
    end_time timestamptz
);

-- No run of a job starts for a time up to `claimed`. Backups and standbys have these rows, and dumps do not.
CREATE TABLE cron.job_claim (jobid bigint PRIMARY KEY, schedule text NOT NULL, claimed timestamptz NOT NULL);

SELECT pg_extension_config_dump('cron.job', ''), pg_extension_config_dump('cron.jobid_seq', '');
SELECT pg_extension_config_dump('cron.job_run_details', ''), pg_extension_config_dump('cron.runid_seq', '');

ALTER TABLE cron.job ENABLE ROW LEVEL SECURITY;
ALTER TABLE cron.job_run_details ENABLE ROW LEVEL SECURITY;
ALTER TABLE cron.job_claim ENABLE ROW LEVEL SECURITY;
CREATE POLICY cron_job_policy ON cron.job USING (username = current_user);
CREATE POLICY cron_job_run_details_policy ON cron.job_run_details USING (username = current_user);
GRANT SELECT ON cron.job TO PUBLIC;
GRANT SELECT, DELETE ON cron.job_run_details TO PUBLIC;
GRANT SELECT ON SEQUENCE cron.jobid_seq, cron.runid_seq TO PUBLIC;

-- The policy does not bind a role with BYPASSRLS.
CREATE FUNCTION cron.guard_job() RETURNS trigger LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF NEW.username <> current_user::text AND NOT (SELECT rolsuper FROM pg_roles WHERE rolname = current_user) THEN
        RAISE insufficient_privilege USING MESSAGE = 'must be superuser to create a job for another role';
    END IF;
    PERFORM atoll.check_cron_schedule(NEW.schedule);
    IF octet_length(NEW.command) > 1048576 THEN
        RAISE program_limit_exceeded USING MESSAGE = 'the command of a job can be at most 1 MB long';
    END IF;
    RETURN NEW;
END $$;

CREATE TRIGGER guard_job BEFORE INSERT OR UPDATE ON cron.job FOR EACH ROW EXECUTE FUNCTION cron.guard_job();

-- Checks that a job could connect.
CREATE FUNCTION cron.check_login(role_name text, database_name text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    can_log_in boolean;
    is_superuser boolean;
BEGIN
    PERFORM atoll.check_cron_database();
    SELECT rolcanlogin, rolsuper INTO can_log_in, is_superuser FROM pg_roles WHERE rolname::text = role_name;
    IF NOT FOUND THEN
        RAISE undefined_object USING MESSAGE = format('role "%s" does not exist', role_name);
    ELSIF NOT can_log_in THEN
        RAISE invalid_authorization_specification USING MESSAGE = format('role "%s" can not log in', role_name),
            DETAIL = 'A job runs only as a role with the LOGIN attribute.';
    ELSIF is_superuser AND NOT current_setting('cron.enable_superuser_jobs')::boolean THEN
        RAISE insufficient_privilege USING MESSAGE = 'cannot schedule jobs as superuser',
            DETAIL = 'The parameter cron.enable_superuser_jobs is off.';
    ELSIF NOT has_database_privilege(role_name::name, database_name, 'CONNECT') THEN
        RAISE insufficient_privilege
            USING MESSAGE = format('User %s does not have CONNECT privilege on %s', role_name, database_name);
    END IF;
END $$;

CREATE FUNCTION cron.add_job(new_name text, new_schedule text, new_command text, new_database text, new_role text,
    is_active boolean) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    id bigint;
BEGIN
    IF new_schedule IS NULL OR new_command IS NULL THEN
        RAISE null_value_not_allowed
            USING MESSAGE = CASE WHEN new_schedule IS NULL THEN 'schedule' ELSE 'command' END || ' can not be NULL';
    END IF;
    PERFORM atoll.check_cron_schedule(new_schedule);
    PERFORM cron.check_login(new_role, new_database);
    INSERT INTO cron.job (jobname, schedule, command, database, username, active)
    VALUES (new_name, new_schedule, new_command, new_database, new_role, is_active)
    ON CONFLICT (jobname, username)
    DO UPDATE SET schedule = excluded.schedule, command = excluded.command, database = excluded.database
    RETURNING jobid INTO id;
    IF (SELECT count(*) FROM cron.job) > 10000 THEN
        RAISE program_limit_exceeded USING MESSAGE = 'there can be at most 10000 jobs';
    END IF;
    RETURN id;
END $$;

CREATE FUNCTION cron.schedule(schedule text, command text) RETURNS bigint
LANGUAGE plpgsql STRICT SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RETURN cron.add_job(NULL::text, schedule, command, current_database()::text, atoll.calling_role(), true);
END $$;

CREATE FUNCTION cron.schedule(job_name text, schedule text, command text) RETURNS bigint
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF job_name IS NULL THEN
        RAISE null_value_not_allowed USING MESSAGE = 'job_name can not be NULL';
    END IF;
    RETURN cron.add_job(job_name, schedule, command, current_database()::text, atoll.calling_role(), true);
END $$;

CREATE FUNCTION cron.schedule_in_database(job_name text, schedule text, command text, database text,
    username text DEFAULT NULL, active boolean DEFAULT true) RETURNS bigint
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    caller text := atoll.calling_role();
BEGIN
    IF job_name IS NULL THEN
        RAISE null_value_not_allowed USING MESSAGE = 'job_name can not be NULL';
    ELSIF username <> caller AND NOT EXISTS (SELECT FROM pg_roles WHERE rolname::text = caller AND rolsuper) THEN
        RAISE insufficient_privilege USING MESSAGE = 'must be superuser to create a job for another role';
    END IF;
    RETURN cron.add_job(job_name, schedule, command, coalesce(database, current_database()::text),
        coalesce(username, caller), coalesce(active, true));
END $$;

CREATE FUNCTION cron.alter_job(job_id bigint, schedule text DEFAULT NULL, command text DEFAULT NULL,
    database text DEFAULT NULL, username text DEFAULT NULL, active boolean DEFAULT NULL) RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    caller text := atoll.calling_role();
    is_superuser boolean := EXISTS (SELECT FROM pg_roles WHERE rolname::text = caller AND rolsuper);
    new_role text;
    new_database text;
BEGIN
    IF job_id IS NULL THEN
        RAISE null_value_not_allowed USING MESSAGE = 'job_id can not be NULL';
    ELSIF username IS NOT NULL AND NOT is_superuser THEN
        RAISE insufficient_privilege USING MESSAGE = 'must be superuser to alter username';
    ELSIF num_nonnulls(schedule, command, database, username, active) = 0 THEN
        RAISE invalid_parameter_value USING MESSAGE = 'no updates specified',
            HINT = 'Pass at least one attribute of the job.';
    END IF;
    UPDATE cron.job j
    SET schedule = coalesce($2, j.schedule), command = coalesce($3, j.command), database = coalesce($4, j.database),
        username = coalesce($5, j.username), active = coalesce($6, j.active)
    WHERE j.jobid = job_id AND (j.username = caller OR is_superuser)
    RETURNING j.username, j.database INTO new_role, new_database;
    IF NOT FOUND THEN
        RAISE undefined_object USING MESSAGE = format('Job %s does not exist or you don''t own it', job_id);
    ELSIF database IS NOT NULL OR username IS NOT NULL OR active THEN
        PERFORM cron.check_login(new_role, new_database);
    END IF;
END $$;

CREATE FUNCTION cron.unschedule(job_id bigint) RETURNS boolean
LANGUAGE plpgsql STRICT SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    caller text := atoll.calling_role();
    job_role text;
BEGIN
    SELECT username INTO job_role FROM cron.job WHERE jobid = job_id;
    IF job_role <> caller AND NOT has_table_privilege(caller::name, 'cron.job', 'DELETE') THEN
        RAISE insufficient_privilege USING MESSAGE = 'permission denied for table job';
    END IF;
    DELETE FROM cron.job WHERE jobid = job_id AND username = job_role;
    IF NOT FOUND THEN
        RAISE undefined_object USING MESSAGE = format('could not find valid entry for job %s', job_id);
    END IF;
    RETURN true;
END $$;

CREATE FUNCTION cron.unschedule(job_name text) RETURNS boolean
LANGUAGE plpgsql STRICT SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    caller text := atoll.calling_role();
BEGIN
    DELETE FROM cron.job WHERE jobname = job_name AND username = caller;
    IF NOT FOUND THEN
        RAISE undefined_object USING MESSAGE = format('could not find valid entry for job ''%s''', job_name);
    END IF;
    RETURN true;
END $$;

REVOKE ALL ON FUNCTION
    cron.check_login(text, text),
    cron.add_job(text, text, text, text, text, boolean),
    cron.schedule_in_database(text, text, text, text, text, boolean),
    cron.alter_job(bigint, text, text, text, text, boolean)
FROM PUBLIC;
