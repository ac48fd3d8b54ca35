//! Checks whether a PostgreSQL database, or an adopted table in it, can be used in a replica group.
//!
//! Invariant: each check is one read-only statement that needs no privileges. `synchronous_commit` is not checked,
//! because Atoll overrides a default of `off` when it opens a connection (see the `pool` module).

use super::connection::SiteConnection;
use super::layout::{Layout, quote};
use super::shared::SharedSite;
use crate::site::member::{self, UnmetRequirement};
use atoll_model::{Error, Result};
use tokio_postgres::Row;
use tokio_postgres::types::{FromSql, Type};

const SERVER_STATUS_SQL: &str = "SELECT pg_is_in_recovery(), current_setting('default_transaction_read_only')::bool, \
     current_setting('fsync')::bool, session_user::text, current_database()::text, \
     ARRAY(SELECT s.subname::text FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid \
           WHERE s.subenabled AND d.datname = current_database() ORDER BY 1)";

/// Lists each problem of a table and the statement that fixes it. Child tables are included, because they hold its
/// rows. Partition ancestors are included, because an object that a partition inherits can only be dropped on the
/// ancestor.
const TABLE_PROBLEMS_SQL: &str = "WITH RECURSIVE below(id) AS ( \
         SELECT to_regclass($1)::oid UNION SELECT inhrelid FROM pg_inherits JOIN below ON inhparent = id), \
     family(id) AS (SELECT id FROM below UNION SELECT relid::oid FROM pg_partition_ancestors(to_regclass($1))), \
     found(what, mend, name, owner) AS ( \
         SELECT 'it has trigger %I', 'DROP TRIGGER %I ON %s', tgname, tgrelid FROM pg_trigger \
         WHERE tgrelid IN (TABLE family) AND NOT tgisinternal AND tgparentid = 0 \
         UNION ALL SELECT 'it has rule %I', 'DROP RULE %I ON %s', rulename, ev_class FROM pg_rewrite \
         WHERE ev_class = to_regclass($1) AND ev_type <> '1' \
         UNION ALL SELECT CASE WHEN conrelid IN (TABLE family) THEN 'it has foreign key %I' \
                               ELSE 'foreign key %I of %s refers to it' END, \
                'ALTER TABLE %2$s DROP CONSTRAINT %1$I', conname, conrelid FROM pg_constraint \
         WHERE contype = 'f' AND conparentid = 0 AND (conrelid IN (TABLE family) OR confrelid IN (TABLE family)) \
         UNION ALL SELECT '%2$s is unlogged', 'ALTER TABLE %2$s SET LOGGED', relname, oid FROM pg_class \
         WHERE oid IN (TABLE below) AND relkind = 'r' AND relpersistence = 'u') \
     SELECT format(what, f.name, o.identity), format(mend, f.name, o.identity) \
     FROM found f, pg_identify_object('pg_class'::regclass, owner, 0) o ORDER BY what = '%2$s is unlogged', 1";

/// Checks that the database accepts writes, flushes commits, and does not replicate from another server.
pub(super) async fn check_server(site: &SharedSite) -> Result<()> {
    let rows = SiteConnection::autocommit(&site.control).await?.query(SERVER_STATUS_SQL, &[]).await?;
    let row = rows.first().ok_or_else(|| Error::internal("site did not return its settings"))?;
    let mut problems = vec![];
    if cell(row, 0)? {
        problems.push(UnmetRequirement::new("it is a standby").with_fix("SELECT pg_promote()"));
    }
    if cell(row, 1)? {
        // The fix sets the parameter for this role in this database, which overrides all other defaults. It uses BEGIN
        // READ WRITE because the session that runs it may be read-only too.
        let role = quote(cell(row, 3)?);
        let database = quote(cell(row, 4)?);
        problems.push(UnmetRequirement::new("it is read-only (default_transaction_read_only)").with_fix(format!(
            "BEGIN READ WRITE; SET default_transaction_read_only = off; \
             ALTER ROLE {role} IN DATABASE {database} SET default_transaction_read_only = off; COMMIT"
        )));
        // Close idle connections, because a session keeps its initial settings.
        site.pool.close_idle();
        site.control.close_idle();
    }
    if !cell::<bool>(row, 2)? {
        let problem = UnmetRequirement::new("it does not flush its commits (fsync = off)");
        problems
            .push(problem.with_fix("ALTER SYSTEM SET fsync = on; SELECT pg_reload_conf()").with_setting("fsync", "on"));
    }
    for name in cell::<Vec<&str>>(row, 5)?.into_iter().map(quote) {
        let problem = UnmetRequirement::new(format!("it replicates from another server (subscription {name})"));
        problems.push(problem.with_fix(format!("ALTER SUBSCRIPTION {name} DISABLE")));
    }
    member::check_server_requirements(&site.name, &problems)
}

/// Checks that a table has no triggers, rules or foreign keys, and is not unlogged.
pub(super) async fn check_table(site: &SharedSite, layout: &Layout) -> Result<()> {
    let rows = SiteConnection::autocommit(&site.control)
        .await?
        .query(TABLE_PROBLEMS_SQL, &[(&layout.relation, Type::TEXT)])
        .await?;
    let problem = |row| Ok(UnmetRequirement::new(cell::<&str>(row, 0)?).with_fix(cell::<&str>(row, 1)?));
    member::check_table_requirements(
        &site.name,
        &layout.relation,
        &rows.iter().map(problem).collect::<Result<Vec<_>>>()?,
    )
}

fn cell<'a, T: FromSql<'a>>(row: &'a Row, column: usize) -> Result<T> {
    row.try_get(column).map_err(|e| Error::internal(format!("could not decode row from site: {e}")))
}
