-- Imitates a provider, which has roles of its own and gives its customer no superuser.
CREATE ROLE cloud_admin SUPERUSER LOGIN;
ALTER ROLE cloud_admin SET log_statement = 'none';
ALTER ROLE cloud_admin SET session_preload_libraries = 'auto_explain';
CREATE ROLE cloud_owner CREATEROLE CREATEDB;
GRANT pg_monitor, pg_checkpoint, pg_signal_backend TO cloud_owner WITH ADMIN OPTION;
GRANT SET ON PARAMETER log_statement TO cloud_owner;
GRANT EXECUTE ON FUNCTION pg_switch_wal(), pg_stat_reset() TO cloud_owner;
GRANT SELECT ON pg_replication_origin_status TO cloud_owner;
CREATE ROLE cloud_agent LOGIN IN ROLE cloud_owner;
ALTER ROLE cloud_agent SET role = 'cloud_owner';
ALTER DATABASE postgres OWNER TO cloud_owner;
ALTER DATABASE postgres SET log_lock_waits = on;
ALTER SCHEMA public OWNER TO cloud_owner;

CREATE ROLE app LOGIN REPLICATION IN ROLE cloud_owner;
ALTER ROLE app SET statement_timeout = '1min';
ALTER ROLE app IN DATABASE postgres SET log_min_messages = 'info';
SET ROLE app;
CREATE TABLE t (id int PRIMARY KEY);
INSERT INTO t VALUES (1);
GRANT SELECT ON t TO cloud_agent;
ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO cloud_agent;
RESET ROLE;

-- The provider's server lets the user replicate, although the catalog does not show the attribute.
SET allow_system_table_mods = on;
DO $$
BEGIN
    EXECUTE 'CREATE OR REPLACE VIEW pg_catalog.pg_roles AS '
        || regexp_replace(pg_get_viewdef('pg_roles'), '(pg_authid[.])?rolreplication', 'false AS rolreplication');
END $$;
