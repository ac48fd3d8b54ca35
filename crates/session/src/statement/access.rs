//! The services that a session gives to functions such as `now()` and `nextval(…)`.
//!
//! Invariant: an operation on a sequence, a table or another session checks the privileges of the current role.

use super::large_objects::LargeObjectStore;
use super::locate::locate;
use super::view::SessionView;
use super::{StatementContext, audit, current_row, large_tables};
use crate::ddl::{self, Binder};
use crate::settings::modes::READ_ONLY;
use crate::{batch_plan, privileges, settings};
use atoll_model::{
    Catalog, Consumer, Error, ErrorKind, FragmentId, Privileges, READ_ALL_STATS_ROLE, RelationId, Result, Row,
    SIGNAL_BACKEND_ROLE, Securable, Sequence, SiteId, Table,
};
use atoll_ports::cluster::{SnapshotIds, Transaction};
use atoll_ports::connection::Addresses;
use atoll_ports::counters::TransactionCounters;
use atoll_ports::mailbox::Mailbox;
use atoll_ports::monitor::{HistoryPeriod, LocalMonitor, Monitor};
use atoll_ports::progress::RunningCommands;
use atoll_ports::session::Notice;
use atoll_ports::site::FragmentStatistics;
use atoll_query::access::{
    AdvisoryCall, CursorMark, InlineFunction, OutdatedIndex, RandomGenerator, RunningQuery, SessionAccess,
    SettingDescription, ShortAddresses, SlotAccess, StatementTotals, Totals, TriggerCall,
};
use atoll_query::authorization::{self, AuthorizationContext};
use atoll_query::interrupt::Interrupt;
use atoll_query::names::SearchPath;
use atoll_query::row::ValueSpool;
use atoll_query::system::auxiliaries;
use atoll_sql::algebra::RoutineCall;
use atoll_sql::functions::SearchObjects;
use atoll_sql::syntax::quote_identifier;
use atoll_sql::types::Datum;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::sync::{Arc, Weak};

impl SearchObjects for SessionView {
    fn configuration(&self, name: &str) -> Option<Datum> {
        let catalog = self.txn.catalog();
        let path = SearchPath::new(&catalog, self.settings.identity());
        let object = auxiliaries::defined_configuration(&catalog, &path, name)?;
        let is_visible = object.schema.is_some_and(|schema| path.schemas().contains(&schema));
        Some(Datum::NamedOid(object.id.0, if is_visible { quote_identifier(&object.name).into() } else { name.into() }))
    }

    fn definition(&self, oid: u32) -> Option<String> {
        auxiliaries::search_definition(&self.txn.catalog(), self.settings.identity().database, oid)
    }
}

impl SessionAccess for SessionView {
    fn interrupt(&self) -> &Interrupt {
        &self.session.interrupt
    }

    fn calling_role(&self) -> Option<Arc<str>> {
        self.settings.calling_role().cloned()
    }

    fn process_id(&self) -> i32 {
        self.session.process_id
    }

    fn addresses(&self) -> Option<Addresses> {
        *self.session.addresses.lock()
    }

    fn transaction_id(&self) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            let id = self.txn.public_id().await?;
            self.shared().sessions.set_public_id(self.session.process_id, self.txn.id(), id);
            Ok(id)
        })
    }

    fn has_transaction_id(&self) -> bool {
        self.txn.has_public_id() || self.txn.has_writes()
    }

    fn transaction_status(&self, id: u64) -> BoxFuture<'_, Result<Option<&'static str>>> {
        Box::pin(async move { self.shared().cluster.maintenance().transaction_status(id).await })
    }

    fn snapshot_ids(&self) -> BoxFuture<'_, Result<Arc<SnapshotIds>>> {
        Box::pin(async move { self.txn.snapshot_ids(self.settings.identity().database).await })
    }

    fn current_query(&self) -> Option<Arc<str>> {
        // A shipped call does not carry the client's text, and is declined when it ends.
        self.txn.require_own_node().ok()?;
        self.shared().sessions.query_of(self.session.process_id)
    }

    fn transaction_start(&self) -> i64 {
        self.transaction_start
    }

    fn server_start(&self) -> Option<i64> {
        LocalMonitor::resources(self.shared()).started_at
    }

    fn setting(&self, name: &str) -> Option<String> {
        if let Some(value) =
            self.session.pending_settings.lock().value_since(self.settings_version, name, &self.settings)
        {
            return Some(value);
        }
        self.settings.get(name).ok().map(|value| self.effective_setting(name, value))
    }

    fn set_setting(&self, name: &str, value: Option<&str>, local: bool) -> Result<String> {
        if name.eq_ignore_ascii_case("role") {
            return self.set_role(value.filter(|role| *role != "none"), local);
        }
        let qualified = settings::qualified(name, value, self.settings.identity(), || self.txn.catalog())?;
        let value = qualified.as_deref().or(value);
        let mut validated = self.settings.as_ref().clone();
        self.session.pending_settings.lock().apply_since(self.settings_version, &mut validated);
        let options = self.txn.options();
        if let Some(mode) = validated.mode(&options, name) {
            if !validated.check_mode_change(&options, name, value)? {
                return Ok(mode.to_owned());
            }
            self.session.pending_settings.lock().push(READ_ONLY, Some("on".into()), true, &self.settings);
            return Ok("on".into());
        }
        match validated.set(name, value) {
            result if settings::is_audit_setting(name) => audit::record_setting(self, name, value, result)?,
            result => result?,
        }
        if let Some(warning) = value.and_then(|value| settings::warning(name, value)) {
            self.session.notice(&self.settings, Notice::new("WARNING", "01000", warning));
        }
        // The session clock is not stored with the settings.
        let value = if name.eq_ignore_ascii_case(settings::SESSION_CLOCK) {
            value.map(str::to_owned)
        } else {
            // A default is validated like any other value, so that a function cannot reset the role.
            let value = validated.get(name)?.to_owned();
            validated.set(name, Some(&value))?;
            Some(value)
        };
        self.session.pending_settings.lock().push(name, value.clone(), local, &self.settings);
        Ok(value.unwrap_or_default())
    }

    fn settings(&self) -> Vec<SettingDescription> {
        self.settings
            .all()
            .map(|(name, value)| self.settings.describe(name, &self.effective_setting(name, value)))
            .collect()
    }

    fn fired_event(&self) -> Option<Arc<atoll_query::access::FiredEvent>> {
        self.session.running_ddl.lock().last()?.event.clone()
    }

    fn search_objects(&self) -> &dyn SearchObjects {
        self
    }

    fn latest_catalog(&self) -> Arc<Catalog> {
        self.authorization_context().current().clone()
    }

    fn may_select(&self, table: RelationId) -> bool {
        let auth = self.authorization_context();
        let granted = auth.current().security().privileges_of(self.role(), Securable::Relation(table));
        granted.contains(Privileges::SELECT)
            && !auth.current().security().is_row_security_active(table, self.role())
            && self.sees_database_of(&auth, table)
    }

    fn as_owner_of(&self, table: RelationId) -> Arc<dyn SessionAccess> {
        let auth = self.authorization_context();
        let mut view = self.clone();
        let owner = auth.catalog_for(table).security().owner_of(table);
        if self.settings.isolates_owners() {
            return self.restricted_to(owner);
        }
        Arc::make_mut(&mut view.settings).act_as(owner, auth.current().roles().is_superuser(owner));
        Arc::new(view)
    }

    fn in_transaction(&self, txn: Arc<dyn Transaction>) -> Arc<dyn SessionAccess> {
        Arc::new(SessionView { txn, ..self.clone() })
    }

    fn export_snapshot(&self) -> BoxFuture<'_, Result<String>> {
        Box::pin(async move {
            if self.savepoints > 0 {
                return Err(Error::new(ErrorKind::ActiveTransaction, "cannot export a snapshot from a subtransaction"));
            }
            Ok(self.txn.export_snapshot().await?.to_string())
        })
    }

    fn is_restricted(&self) -> bool {
        self.settings.restricted_to().is_some()
    }

    fn isolated_role(&self) -> Option<Arc<str>> {
        self.settings.isolates_owners().then(|| self.settings.identity().current_user.clone())
    }

    fn restricted_to(&self, role: &str) -> Arc<dyn SessionAccess> {
        StatementContext::new(self.clone()).restricted_to(role).view
    }

    fn trigger_depth(&self) -> usize {
        self.session.nesting.trigger_depth()
    }

    fn prepared_statements(&self) -> Vec<Row> {
        self.session.statements.lock().rows()
    }

    fn cursors(&self) -> Vec<Row> {
        self.cursors.clone()
    }

    fn mark_cursors(&self) -> CursorMark {
        self.session.cursors.lock().mark()
    }

    fn rewind_cursors(&self, mark: &CursorMark) -> Result<()> {
        self.session.cursors.lock().rewind(mark)
    }

    fn cursor_address(&self, cursor: &str, table: RelationId) -> Result<Datum> {
        let row = self.session.cursor(cursor)?.current_row()?;
        let catalog = self.txn.catalog();
        current_row::address(cursor, row, Some(table), catalog.relation_name(table).map_or("", |name| name.as_str()))
    }

    fn monitor(&self) -> Arc<dyn Monitor> {
        self.shared().cluster.monitor()
    }

    fn change_log(&self) -> &dyn atoll_query::access::ChangeLogAccess {
        self
    }

    fn slots(&self) -> &dyn SlotAccess {
        self
    }

    fn can_monitor(&self, user: &str) -> bool {
        let auth = self.authorization_context();
        let catalog = auth.current();
        let role = self.role();
        catalog.security().is_administrator(role) || catalog.security().has_privileges_of_role(role, user)
    }

    fn sees_activity_of(&self, user: &str) -> bool {
        self.can_monitor(user)
            || self
                .authorization_context()
                .current()
                .security()
                .has_privileges_of_role(self.role(), READ_ALL_STATS_ROLE)
    }

    fn can_signal(&self, user: &str) -> bool {
        let auth = self.authorization_context();
        let catalog = auth.current();
        self.can_monitor(user)
            || (catalog.security().has_privileges_of_role(self.role(), SIGNAL_BACKEND_ROLE)
                && !catalog.roles().is_superuser(user))
    }

    fn notify(&self, channel: &str, payload: &str) -> Result<()> {
        super::channels::notify(self, channel, payload)
    }

    fn mailbox(&self) -> &Mailbox {
        &self.session.mailbox
    }

    fn commands(&self) -> &RunningCommands {
        &self.session.commands
    }

    fn large_change_rows(&self) -> u64 {
        large_tables::large_change_rows(&self.settings)
    }

    fn check_large_change(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { large_tables::check_large_change(&StatementContext::new(self.clone())).await })
    }

    fn count_change(&self, rows: u64) -> Option<BoxFuture<'static, Result<()>>> {
        let is_due = self.session.changed_rows.add(rows);
        is_due.then(|| large_tables::check_changed_rows(StatementContext::new(self.clone()), rows))
    }

    fn register_query(&self, query: Weak<dyn RunningQuery>) {
        self.shared().queries.register(self.session.process_id, query);
    }

    fn statements(&self) -> Vec<StatementTotals> {
        self.shared().statement_stats.statements(self.latest_catalog().roles(), |user| self.sees_activity_of(user))
    }

    fn history(&self) -> Vec<HistoryPeriod> {
        self.shared().statement_stats.history.periods(atoll_model::clock::now())
    }

    fn endpoint_stats(&self, endpoint: RelationId) -> Totals {
        self.shared().statement_stats.endpoint_totals(endpoint)
    }

    fn replica_usage(&self, fragment: FragmentId, site: SiteId) -> [u64; 2] {
        self.shared().statement_stats.replica_totals(fragment, site)
    }

    fn outdated_indexes(&self) -> Vec<OutdatedIndex> {
        let definitions = self.shared().definitions(&self.txn.catalog());
        ddl::outdated_indexes(&Binder::new(&definitions, self.settings.identity(), "", &self.session.interrupt))
    }

    fn cached_results(&self) -> Vec<Row> {
        self.shared().result_cache.entries(self.latest_catalog().roles(), |user| self.can_monitor(user))
    }

    fn locate<'a>(&'a self, name: &'a str, key: &'a [&'a str]) -> BoxFuture<'a, Result<Option<String>>> {
        Box::pin(async move {
            let catalog = self.txn.catalog();
            let table = catalog
                .table(
                    SearchPath::new(&self.txn.catalog(), self.settings.identity()).displayed(&self.txn.catalog(), name),
                )
                .filter(|table| self.sees_database_of(&self.authorization_context(), table.id))
                .ok_or_else(|| Error::new(ErrorKind::UndefinedTable, format!("table \"{name}\" does not exist")))?;
            // The result reveals whether the row exists, so SELECT is required.
            authorization::check_relation(&self.authorization_context(), self.role(), &table.name, Privileges::SELECT)?;
            if !self.may_select(table.id) {
                return Err(Error::unsupported("atoll.locate is not supported with row-level security"));
            }
            let position = locate(&*self.txn, table, key, &self.settings.identity().zone).await?;
            Ok(position.map(|position| table.fragments[position].name.clone()))
        })
    }

    fn counters(&self) -> &TransactionCounters {
        self.txn.counters()
    }

    fn authorize_statistics_reset(&self) -> Result<()> {
        privileges::check_administrator(self.authorization_context().current(), self.role(), "reset statistics")
    }

    fn reset_statement_stats(&self) -> Result<()> {
        self.authorize_statistics_reset()?;
        self.shared().statement_stats.clear();
        Ok(())
    }

    fn cluster_id(&self) -> atoll_model::ClusterId {
        self.shared().cluster.backups().cluster()
    }

    fn regions(&self) -> Arc<atoll_model::Regions> {
        self.shared().cluster.regions()
    }

    fn cache(&self) -> Row {
        self.shared().result_cache.stats_row()
    }

    fn clear_cache(&self) -> Result<()> {
        privileges::check_administrator(self.authorization_context().current(), self.role(), "clear the cache")?;
        self.shared().result_cache.clear();
        Ok(())
    }

    fn backup_view(&self, view: atoll_query::access::BackupView) -> BoxFuture<'_, Result<Vec<Row>>> {
        let is_superuser = self.authorization_context().current().roles().is_superuser(self.role());
        async move { if is_superuser { crate::backups::views::rows(self.shared(), view).await } else { Ok(vec![]) } }
            .boxed()
    }

    fn running_backups(&self) -> BoxFuture<'_, Result<Vec<atoll_query::access::RunningBackup>>> {
        let is_superuser = self.authorization_context().current().roles().is_superuser(self.role());
        async move { if is_superuser { crate::backups::running_jobs(&*self.shared().cluster).await } else { Ok(vec![]) } }
            .boxed()
    }

    fn promote(&self, wait: Option<std::time::Duration>) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            privileges::check_superuser(self.authorization_context().current(), self.role(), "promote a standby")?;
            self.txn.require_own_node()?;
            crate::backups::standby::promote(self.shared(), wait).await
        })
    }

    fn is_in_recovery(&self) -> bool {
        self.shared().cluster.catalog().is_standby()
    }

    fn last_replayed_commit(&self) -> BoxFuture<'_, Result<Option<i64>>> {
        Box::pin(async move {
            let status = atoll_ports::standby::ReplayStatus::load(&*self.shared().cluster).await?;
            Ok(status.applied.and_then(|applied| applied.last_commit))
        })
    }

    fn cancel_backup_job<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            privileges::check_superuser(self.authorization_context().current(), self.role(), "cancel a backup job")?;
            crate::backups::cancel_job(&*self.shared().cluster, id).await
        })
    }

    fn fragment_size<'a>(
        &'a self,
        table: &'a Table,
        fragment: FragmentId,
    ) -> BoxFuture<'a, Option<FragmentStatistics>> {
        Box::pin(async move { self.shared().cluster.sites().current_size(table, fragment).await })
    }

    fn consumer_batching(&self, consumer: &Consumer) -> bool {
        batch_plan::is_batched(&self.shared().definitions(&self.txn.catalog()), consumer)
    }

    fn call_routine<'a>(&'a self, call: &'a RoutineCall, arguments: Vec<Datum>) -> BoxFuture<'a, Result<ValueSpool>> {
        self.routines.function(self.clone(), &call.routine, arguments)
    }

    fn inline_function(&self, call: &RoutineCall) -> Option<InlineFunction> {
        self.routines.inline(self.clone(), &call.routine)
    }

    fn call_trigger<'a>(&'a self, call: TriggerCall<'a>) -> BoxFuture<'a, Result<Option<Vec<Datum>>>> {
        self.routines.trigger(self.clone(), call)
    }

    fn query_large_objects(&self, sql: &'static str, parameter: i64) -> BoxFuture<'_, Result<Vec<Vec<Datum>>>> {
        let cx = StatementContext::new(self.clone());
        Box::pin(async move { LargeObjectStore::new(&cx).query(sql, &[Datum::Int8(parameter)]).await })
    }

    fn short_addresses(&self) -> Result<&ShortAddresses> {
        self.require_own_node()?;
        Ok(self.session.short_addresses.get_or_init(Box::default).as_ref())
    }

    fn random(&self) -> &Arc<RandomGenerator> {
        &self.session.random
    }

    fn advance_sequence<'a>(&'a self, sequence: &'a Sequence) -> BoxFuture<'a, Result<i64>> {
        Box::pin(async move {
            self.check_sequence_privilege(sequence, Privileges::USAGE.union(Privileges::UPDATE))?;
            self.check_writable(sequence, "nextval")?;
            self.txn.lock_sequence(sequence.id).await?;
            let value = self.session.draw_values(sequence.id, 1).await?;
            self.record_sequence_value(sequence.id, value);
            Ok(value)
        })
    }

    fn last_allocated<'a>(&'a self, sequence: &'a Sequence) -> BoxFuture<'a, Result<Option<i64>>> {
        Box::pin(async move {
            self.check_sequence_privilege(sequence, Privileges::USAGE.union(Privileges::SELECT))?;
            let (value, is_called) = self.shared().cluster.sequences().sequence_position(sequence.id).await?;
            Ok(is_called.then_some(value))
        })
    }

    fn draw_values(&self, sequence: RelationId, count: u32) -> BoxFuture<'_, Result<i64>> {
        Box::pin(self.session.draw_values(sequence, count))
    }

    fn require_own_node(&self) -> Result<()> {
        self.txn.require_own_node()
    }

    fn record_sequence_value(&self, sequence: RelationId, value: i64) {
        let mut values = self.session.sequences.lock();
        values.by_sequence.insert(sequence, value);
        values.last = Some(sequence);
    }

    fn record_earlier_sequence_value(&self, sequence: RelationId, value: i64) {
        self.session.sequences.lock().by_sequence.insert(sequence, value);
    }

    fn current_value(&self, sequence: &Sequence) -> Result<i64> {
        self.check_sequence_privilege(sequence, Privileges::USAGE.union(Privileges::SELECT))?;
        self.session.sequences.lock().by_sequence.get(&sequence.id).copied().ok_or_else(|| {
            Error::new(
                ErrorKind::NotInPrerequisiteState,
                format!("currval of sequence \"{}\" is not yet defined in this session", sequence.name),
            )
        })
    }

    fn last_value(&self) -> Result<i64> {
        let values = self.session.sequences.lock();
        values
            .last
            .filter(|sequence| self.txn.catalog().sequences().contains_key(sequence))
            .and_then(|sequence| values.by_sequence.get(&sequence).copied())
            .ok_or_else(|| Error::new(ErrorKind::NotInPrerequisiteState, "lastval is not yet defined in this session"))
    }

    fn position_sequence<'a>(&'a self, sequence: &'a Sequence, value: i64, called: bool) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.check_sequence_privilege(sequence, Privileges::UPDATE)?;
            self.check_writable(sequence, "setval")?;
            self.shared().cluster.catalog().check_primary("execute setval()")?;
            self.session.draws.lock().clear();
            self.shared().cluster.sequences().set_sequence(sequence.id, value, called).await?;
            if called {
                self.session.sequences.lock().by_sequence.insert(sequence.id, value);
            }
            Ok(())
        })
    }

    fn cancel_rebuild<'a>(
        &'a self,
        group: &'a str,
        member: &'a str,
        is_cancelled: bool,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let action = "cancel or resume rebuilds";
            privileges::check_administrator(self.authorization_context().current(), self.role(), action)?;
            self.shared().cluster.maintenance().cancel_rebuild(group, member, is_cancelled).await
        })
    }

    fn resolve_transaction<'a>(&'a self, name: &'a str, commit: bool) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            privileges::check_administrator(
                self.authorization_context().current(),
                self.role(),
                "resolve transactions",
            )?;
            self.shared().cluster.maintenance().resolve(name, commit).await
        })
    }

    fn advisory(&self, call: AdvisoryCall) -> BoxFuture<'_, Result<bool>> {
        let call = call.in_database(self.settings.identity().database);
        self.session.advisory.call(call, self.savepoints, self.settings.lock_timeout()).boxed()
    }
}

impl SessionView {
    fn sees_database_of(&self, auth: &AuthorizationContext, relation: RelationId) -> bool {
        let (database, _) = auth.catalog_for(relation).objects().location_of(Securable::Relation(relation));
        atoll_query::schema::sees_database(auth.current(), self.settings.identity(), database)
    }

    /// Returns a setting's effective value. For some settings, this comes from the session clock (used for leaderless
    /// tables) or the transaction's mode instead of the stored value.
    fn effective_setting(&self, name: &str, value: &str) -> String {
        let clock_value = settings::clock_setting(name, &self.session.clock, &*self.shared().cluster);
        let local_value = clock_value.or_else(|| self.shared().server_setting(name));
        let local_value = local_value.or_else(|| settings::standby_setting(name, &*self.shared().cluster));
        let user = self.settings.authenticated_user();
        let local_value = local_value.or_else(|| settings::role_limit_setting(name, user, &*self.shared().cluster));
        // A shipped call does not carry these values, and is declined when it ends.
        let local_value = local_value.filter(|_| self.txn.require_own_node().is_ok());
        local_value.unwrap_or_else(|| self.settings.mode(&self.txn.options(), name).unwrap_or(value).to_owned())
    }

    fn set_role(&self, role: Option<&str>, local: bool) -> Result<String> {
        if self.settings.has_fixed_role() {
            let message = "cannot set parameter \"role\" within security-definer function";
            return Err(Error::new(ErrorKind::InsufficientPrivilege, message));
        }
        let auth = self.authorization_context();
        let user = &*self.settings.identity().session_user;
        privileges::check_set_role(auth.current(), user, role)?;
        self.session.roles.record(auth.current().roles(), role);
        let is_superuser = settings::switch(auth.current().roles().is_superuser(role.unwrap_or(user)));
        let role = role.unwrap_or("none");
        let mut pending = self.session.pending_settings.lock();
        pending.push("role", Some(role.into()), local, &self.settings);
        pending.push("is_superuser", Some(is_superuser.into()), local, &self.settings);
        Ok(role.into())
    }

    /// Checks that the transaction may change a sequence.
    fn check_writable(&self, sequence: &Sequence, function: &str) -> Result<()> {
        if !self.is_read_only() || self.txn.catalog().schemas().is_temporary(sequence.name.schema()) {
            return Ok(());
        }
        Err(Error::new(
            ErrorKind::ReadOnlyTransaction,
            format!("cannot execute {function}() in a read-only transaction"),
        ))
    }

    fn check_sequence_privilege(&self, sequence: &Sequence, any_of: Privileges) -> Result<()> {
        authorization::check_sequence_access(&self.authorization_context(), self.role(), sequence, any_of)
    }
}
