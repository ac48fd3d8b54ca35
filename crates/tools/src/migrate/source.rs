//! What a migration adds to the source: its state, the publications, and the gate. The gate is a trigger on each table
//! that takes one shared advisory lock, so that one exclusive lock pauses all writers. Locking the tables themselves
//! would deadlock with transactions that write them in another order.
//!
//! Invariants:
//! - The state has the slot's name before the slot exists, and is removed last.
//! - No statement here locks two tables against the application, or makes it wait long.

use std::time::Duration;

use atoll_cli::client::quote_literal;

use super::connection::{Connection, Error, Result};

/// The key of the gate's advisory lock.
pub(super) const GATE_LOCK: &str = "1096044364, 1";

/// Atoll's hash function is not PostgreSQL's, so the second publishes hash partitions under the names of their tables.
pub(super) const PUBLICATIONS: &str = "atoll_migration, atoll_migration_hash";

/// The beginning of a query that can read `relations`.
pub(super) const RELATIONS: &str = include_str!("relations.sql");

/// The tables whose writers can bypass the gate.
const UNGUARDED: &str = "SELECT name, in_hash AND relispartition FROM relations r WHERE is_table AND NOT EXISTS \
    (SELECT FROM pg_trigger WHERE tgrelid = r.oid AND tgname = 'atoll_migration' AND tgenabled = 'A')";

/// The time for which the application has a table to itself after a lock on it has timed out.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Maximum number of attempts to drop the slot, and the interval between them.
const MAX_DROP_ATTEMPTS: u32 = 500;
const DROP_INTERVAL: Duration = Duration::from_millis(20);

/// The progress of a migration.
pub(super) struct State {
    /// The name of the subscription and of the marker in the target.
    pub(super) name: String,
    /// The target's address, for messages.
    pub(super) target: String,
    /// The schema that was restored.
    pub(super) script: String,
    /// The replication slot. It is empty until the subscription exists.
    pub(super) slot: String,
    /// True after the cutover.
    pub(super) is_closed: bool,
    /// True if the slot and the publications have been dropped after the cutover.
    pub(super) is_finished: bool,
    /// True if the source is to follow the target after the cutover.
    pub(super) is_reversible: bool,
    /// True once going back has given the source all that the target has.
    pub(super) has_returned: bool,
}

impl State {
    pub(super) async fn read(source: &mut Connection) -> Result<Option<Self>> {
        // Another role's schema could contain a view that runs that role's code.
        let exists = "SELECT 1 FROM pg_namespace JOIN pg_roles r ON r.oid = nspowner \
                      WHERE nspname = 'atoll_migration' AND (rolsuper OR rolname = current_user)";
        if !source.has_rows(exists).await? {
            return Ok(None);
        }
        let sql = "SELECT name, target, script, slot, is_called, \
                       is_called AND NOT EXISTS (SELECT FROM pg_publication WHERE pubname = 'atoll_migration'), \
                       to_regclass('atoll_migration.reversible'), to_regclass('atoll_migration.returned') \
                   FROM atoll_migration.state, atoll_migration.slot, atoll_migration.closed";
        let row = source.rows::<8>(sql).await?.pop();
        Ok(row.map(|[name, target, script, slot, closed, finished, reversible, returned]| Self {
            name,
            target,
            script,
            slot,
            is_closed: closed == "t",
            is_finished: finished == "t",
            is_reversible: !reversible.is_empty(),
            has_returned: !returned.is_empty(),
        }))
    }

    /// Records a new migration in place of one that has no slot, and returns its name.
    pub(super) async fn create(source: &mut Connection, target: &str, script: &str) -> Result<String> {
        if let Some(earlier) = Self::read(source).await? {
            remove(source, &earlier).await?;
        }
        let install = format!("{}{}", include_str!("install.sql"), gate());
        let target = quote_literal(target);
        let script = quote_literal(script);
        let name = source.value("SELECT 'migration_' || left(gen_random_uuid()::text, 8)").await?;
        let values = format!("text '{name}', text {target}, text {script}");
        let view = format!("CREATE VIEW atoll_migration.state (name, target, script) AS SELECT {values}");
        source.run(&format!("{install} {view}")).await?;
        Ok(name)
    }

    pub(super) async fn record_slot(&mut self, source: &mut Connection, slot: String) -> Result<()> {
        let value = quote_literal(&slot);
        source.run(&format!("CREATE OR REPLACE VIEW atoll_migration.slot AS SELECT text {value} AS slot")).await?;
        self.slot = slot;
        Ok(())
    }
}

/// Returns the statement that creates or replaces the gate's function.
pub(super) fn gate() -> String {
    include_str!("gate.sql").replace("GATE_LOCK", GATE_LOCK)
}

/// Returns a table that lacks the gate, if there is one.
pub(super) async fn unguarded_table(source: &mut Connection) -> Result<Option<String>> {
    Ok(source.column(&format!("{RELATIONS} {UNGUARDED}")).await?.pop())
}

/// Puts the gate on all tables, and publishes them.
pub(super) async fn publish(source: &mut Connection) -> Result<()> {
    let bar = super::messages::step("publish");
    let tables = source.rows::<2>(&format!("{RELATIONS} {UNGUARDED}")).await?;
    bar.set_length(tables.len() as u64);
    for [table, is_hash_partition] in tables {
        bar.set_message(table.clone());
        let argument = if is_hash_partition == "t" { "hash" } else { "" };
        let sql = format!(
            "CREATE TRIGGER atoll_migration BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON {table} \
             EXECUTE FUNCTION atoll_migration.gate({argument}); \
             ALTER TABLE ONLY {table} ENABLE ALWAYS TRIGGER atoll_migration"
        );
        alter_table(source, &sql).await?;
        bar.inc(1);
    }
    let list = "SELECT 'FOR TABLE ' || string_agg(name, ', ') FROM relations WHERE";
    let plain = source.value(&format!("{RELATIONS} {list} relkind = 'r' AND NOT in_hash")).await?;
    let hashed = source.value(&format!("{RELATIONS} {list} relkind = 'p' AND in_hash AND NOT relispartition")).await?;
    let sql = format!(
        "DROP PUBLICATION IF EXISTS {PUBLICATIONS}; CREATE PUBLICATION atoll_migration {plain}; \
         CREATE PUBLICATION atoll_migration_hash {hashed} WITH (publish_via_partition_root)"
    );
    source.run(&sql).await
}

/// Drops the publications of either server, and its slot if the subscriber has not dropped it.
pub(super) async fn unpublish(server: &mut Connection, name: &str) -> Result<()> {
    let slot = quote_literal(name);
    // A subscriber that this command cannot reach may still stream from the slot, and connects again when that ends.
    let sql = format!(
        "SELECT CASE WHEN active THEN pg_terminate_backend(active_pid)::text \
         ELSE pg_drop_replication_slot(slot_name)::text END FROM pg_replication_slots WHERE slot_name = {slot}"
    );
    for attempt in 1.. {
        match server.has_rows(&sql).await {
            Ok(false) => break,
            Ok(true) if attempt >= MAX_DROP_ATTEMPTS => {
                return Err(Error::Stopped(format!("replication slot {name} is in use")));
            }
            Err(error) if attempt >= MAX_DROP_ATTEMPTS => return Err(error),
            _ => tokio::time::sleep(DROP_INTERVAL).await,
        }
    }
    server.run(&format!("DROP PUBLICATION IF EXISTS {PUBLICATIONS}")).await
}

/// Drops the subscription of the way back, if it exists. Its slot remains in the target.
pub(super) async fn unsubscribe(source: &mut Connection) -> Result<()> {
    let exists = "SELECT 1 FROM pg_subscription JOIN pg_database d ON d.oid = subdbid \
                  WHERE subname = 'atoll_migration' AND datname = current_database()";
    if !source.has_rows(exists).await? {
        return Ok(());
    }
    let sql = "ALTER SUBSCRIPTION atoll_migration DISABLE; ALTER SUBSCRIPTION atoll_migration SET (slot_name = NONE); \
               DROP SUBSCRIPTION atoll_migration";
    source.run(sql).await
}

/// Lets the source accept writes after a cutover.
pub(super) async fn reopen(source: &mut Connection) -> Result<()> {
    source.run(include_str!("reopen.sql")).await
}

/// Removes all that the migration has added.
pub(super) async fn remove(source: &mut Connection, state: &State) -> Result<()> {
    unpublish(source, &state.slot).await?;
    for table in source.column("SELECT tgrelid::regclass FROM pg_trigger WHERE tgname = 'atoll_migration'").await? {
        alter_table(source, &format!("DROP TRIGGER atoll_migration ON {table}")).await?;
    }
    source.run("DROP SCHEMA atoll_migration CASCADE").await
}

/// Repeats statements until they get their table's lock. The timeout exceeds the default `deadlock_timeout`, after
/// which autovacuum gives way.
pub(super) async fn alter_table(source: &mut Connection, sql: &str) -> Result<()> {
    while !source.run_unless_locked(&format!("SET LOCAL lock_timeout = '1500ms'; {sql}")).await? {
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Ok(())
}
