//! Keeps the source current after the cutover, through a subscription to the target, and returns to it on request.
//!
//! Invariants:
//! - The source records the way back before the target has its slot, and forgets it last.
//! - The slot starts at the cutover, and the source follows only once the target no longer does. So no change returns
//!   to the server that has made it.
//! - No statement locks two tables of the target, which could deadlock with its writers.
//! - The source accepts writes again only after the target rejects them, and the source has all that it accepted.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use atoll_cli::client::quote_literal;
use atoll_cli::term;

use super::connection::{Connection, Error, Result};
use super::messages::step;
use super::migration::{Direction, Migration};
use super::source::{self, PUBLICATIONS, RELATIONS, State};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long the source's subscription may receive nothing new before the command gives up.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The tables under whose names the target sends changes.
const PUBLISHED: &str = "SELECT relid::regclass::text FROM pg_publication, pg_get_publication_tables(pubname) \
    WHERE pubname IN ('atoll_migration', 'atoll_migration_hash')";

/// The source's tables that must receive changes, and whether they do.
const SUBSCRIBED: &str = "SELECT name, r.oid IN (SELECT srrelid FROM pg_subscription_rel \
    JOIN pg_subscription s ON s.oid = srsubid WHERE subname = 'atoll_migration' AND srsubstate = 'r') \
    FROM relations r";

/// Selects the relations that the publications name.
const IS_MEMBER: &str = "CASE WHEN in_hash THEN relkind = 'p' AND NOT relispartition ELSE relkind = 'r' END";

const CREATE_PUBLICATIONS: &str =
    "CREATE PUBLICATION atoll_migration; CREATE PUBLICATION atoll_migration_hash WITH (publish_via_partition_root)";

const ADD_TABLES: &str = "SELECT format('ALTER PUBLICATION atoll_migration%s ADD TABLE %s', \
    CASE WHEN in_hash THEN '_hash' END, name) FROM relations";

const DROP_TABLES: &str = "SELECT format('ALTER PUBLICATION %I DROP TABLE %s', pubname, prrelid::regclass::text) \
    FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid \
    WHERE pubname IN ('atoll_migration', 'atoll_migration_hash')";

const REJECT: &str = "CREATE SCHEMA IF NOT EXISTS atoll_migration; \
    CREATE OR REPLACE FUNCTION atoll_migration.reject() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
    RAISE read_only_sql_transaction USING MESSAGE = 'cannot write, because the database has moved back'; END $$";

/// Drops the target's publications and its slot. The source must no longer subscribe.
pub(super) async fn unpublish(target: &mut Connection, slot: &str) -> Result<()> {
    for sql in target.column(DROP_TABLES).await? {
        source::alter_table(target, &sql).await?;
    }
    source::unpublish(target, slot).await
}

/// Ends the way back, if there is one. The source stays as it is.
pub(super) async fn remove(source: &mut Connection, target: &mut Connection, state: &mut State) -> Result<()> {
    if state.is_reversible {
        source::unsubscribe(source).await?;
        unpublish(target, &state.name).await?;
        source.run("DROP VIEW atoll_migration.reversible").await?;
        state.is_reversible = false;
    }
    Ok(())
}

impl Migration {
    /// Creates the target's slot, and a disabled subscription in the source. This must precede the cutover.
    pub(super) async fn prepare_way_back(&mut self) -> Result<()> {
        let _bar = step("way back");
        let record = "CREATE OR REPLACE VIEW atoll_migration.reversible AS SELECT";
        self.source.run(&format!("{} {record}", source::gate())).await?;
        self.state.is_reversible = true;
        // The slot of an earlier run may have exceeded its limit.
        source::unsubscribe(&mut self.source).await?;
        unpublish(&mut self.target, &self.state.name).await?;
        self.target.run(CREATE_PUBLICATIONS).await?;
        for sql in self.source.column(&format!("{RELATIONS} {ADD_TABLES} WHERE {IS_MEMBER}")).await? {
            source::alter_table(&mut self.target, &sql).await?;
        }
        let slot = quote_literal(&self.state.name);
        let subscribe = format!(
            "CREATE SUBSCRIPTION atoll_migration CONNECTION {} PUBLICATION {PUBLICATIONS} \
             WITH (enabled = false, copy_data = false, create_slot = false, slot_name = {slot})",
            quote_literal(&self.target.address.url(true))
        );
        self.source.run(&subscribe).await.map_err(|error| {
            let hint = "Let the source subscribe to the target, or use --irreversible.";
            Error::Stopped(format!("could not prepare the way back: {error}\nHINT:  {hint}"))
        })?;
        self.target.run(&format!("SELECT pg_create_logical_replication_slot({slot}, 'pgoutput')")).await
    }

    /// Makes the source follow the target, which must no longer follow the source.
    pub(super) async fn follow_target(&mut self) -> Result<()> {
        self.source.run("ALTER SUBSCRIPTION atoll_migration ENABLE").await
    }

    /// Moves the database back to the source, and removes the migration.
    pub(super) async fn go_back(mut self, compares: bool) -> Result<()> {
        if !self.state.has_returned {
            if !self.state.is_reversible || !self.state.is_finished {
                let hint = "Going back needs a migration that has completed with --reversible.";
                return Err(Error::Stopped(format!("the source does not follow the target\nHINT:  {hint}")));
            }
            self.follow_target().await?;
            self.check_relations().await?;
            self.await_source().await?;
            self.refresh_views(Direction::Back).await?;
            if let Err(error) = self.hand_over(compares).await {
                self.target.run("ROLLBACK").await?;
                self.target.run("DROP SCHEMA IF EXISTS atoll_migration CASCADE").await?;
                term::eprint_line("The target still accepts writes.");
                return Err(error);
            }
            self.source.run("CREATE VIEW atoll_migration.returned AS SELECT").await?;
        }
        source::reopen(&mut self.source).await?;
        term::eprint_line("The target now rejects writes. Point the applications to the source.");
        let bar = step("clean up");
        remove(&mut self.source, &mut self.target, &mut self.state).await?;
        source::remove(&mut self.source, &self.state).await?;
        drop(bar);
        term::eprint_line("The database has moved back.");
        Ok(())
    }

    /// Closes the target to writes, and gives the source the rest of its data.
    async fn hand_over(&mut self, compares: bool) -> Result<()> {
        self.close_target().await?;
        self.check_relations().await?;
        self.await_source().await?;
        if compares {
            self.compare_rows().await?;
        }
        self.return_large_objects().await?;
        self.copy_sequences(Direction::Back, &mut BTreeSet::new()).await
    }

    /// Puts triggers on the target's tables that reject writes. Each waits for the open writers of its table.
    async fn close_target(&mut self) -> Result<()> {
        let sql = format!("{RELATIONS} SELECT name FROM relations WHERE is_table AND NOT relispartition");
        let tables = self.source.column(&sql).await?;
        let _bar = step("close");
        self.target.run(REJECT).await?;
        for table in tables {
            let sql = format!(
                "CREATE OR REPLACE TRIGGER atoll_migration BEFORE INSERT OR UPDATE OR DELETE ON {table} \
                     FOR EACH ROW EXECUTE FUNCTION atoll_migration.reject(); \
                 CREATE OR REPLACE TRIGGER atoll_migration_truncate BEFORE TRUNCATE ON {table} \
                     EXECUTE FUNCTION atoll_migration.reject(); \
                 ALTER TABLE {table} ENABLE ALWAYS TRIGGER atoll_migration, \
                     ENABLE ALWAYS TRIGGER atoll_migration_truncate"
            );
            source::alter_table(&mut self.target, &sql).await?;
        }
        Ok(())
    }

    /// Checks that the target has no table or sequence that the source would lack.
    async fn check_relations(&mut self) -> Result<()> {
        let sql = format!("{RELATIONS} SELECT name FROM relations WHERE (is_table OR relkind = 'S') ORDER BY 1");
        let known: BTreeSet<String> = self.source.column(&sql).await?.into_iter().collect();
        let mut added = self.target.column(&sql).await?;
        added.retain(|name| !known.contains(name));
        if added.is_empty() {
            return self.check_followed().await;
        }
        let hint = "Create them in the source, or drop them.";
        Err(Error::Stopped(format!("the source lacks these relations: {}\nHINT:  {hint}", added.join(", "))))
    }

    /// Checks that the source receives the changes of all tables, including those created after the cutover.
    async fn check_followed(&mut self) -> Result<()> {
        let published: BTreeSet<String> = self.target.column(PUBLISHED).await?.into_iter().collect();
        let mut missing = vec![];
        let sql = format!("{RELATIONS} {SUBSCRIBED} WHERE {IS_MEMBER} ORDER BY 1");
        for [name, is_subscribed] in self.source.rows::<2>(&sql).await? {
            if is_subscribed != "t" || !published.contains(&name) {
                missing.push(name);
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        let hint = "Add them to the target's publication atoll_migration, and run ALTER SUBSCRIPTION atoll_migration \
                    REFRESH PUBLICATION in the source. Or drop them on both sides.";
        Err(Error::Stopped(format!("the source does not follow these tables: {}\nHINT:  {hint}", missing.join(", "))))
    }

    /// Waits until the source has all that the target has committed.
    async fn await_source(&mut self) -> Result<()> {
        let _bar = step("follow");
        let end = self.target.value("SELECT pg_current_wal_lsn()").await?;
        let slot = format!(
            "SELECT confirmed_flush_lsn >= '{end}' FROM pg_replication_slots \
             WHERE slot_name = {} AND wal_status <> 'lost'",
            quote_literal(&self.state.name)
        );
        let progress = "SELECT max(received_lsn - '0/0') FROM pg_stat_subscription WHERE subname = 'atoll_migration'";
        let mut received = 0;
        let mut advanced_at = Instant::now();
        loop {
            match self.target.value(&slot).await?.as_str() {
                "t" => return Ok(()),
                "" => return Err(Error::Stopped("the target has lost the slot of the way back".into())),
                _ => {}
            }
            // A failing subscription receives the same changes again and again.
            let position = self.source.value(progress).await?.parse::<u64>().unwrap_or(0);
            if position > received {
                received = position;
                advanced_at = Instant::now();
            } else if advanced_at.elapsed() > STALL_TIMEOUT {
                let hint = "The source's log has the errors of its subscription atoll_migration.";
                return Err(Error::Stopped(format!("the source does not apply the target's changes\nHINT:  {hint}")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
