//! The functions with which SQL statements use replication slots.
//!
//! Invariant: as in PostgreSQL, their effects on a slot are not part of the transaction.

use super::audit::{Event, watches_slots};
use super::slots::{self, NewSlot};
use super::view::SessionView;
use crate::privileges;
use crate::settings::AuditClass;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::replication::OutputMessages;
use atoll_ports::session::Notice;
use atoll_ports::slots::{LogicalMessage, Lsn, Slot, SlotEvent};
use atoll_ports::spool::SpillSpace;
use atoll_query::access::{SlotAccess, SlotRead};
use atoll_query::decoding::{Decoder, PluginKind};
use atoll_query::row::UsedObject;
use std::sync::Arc;

impl SessionView {
    fn check_replication(&self) -> Result<()> {
        privileges::check_replication(self.authorization_context().current(), self.role(), "use replication slots")
    }

    /// Runs an operation on a slot, and records it in the audit log.
    async fn audited<T>(&self, command: &str, slot: &str, work: impl Future<Output = Result<T>>) -> Result<T> {
        if !watches_slots(&self.settings) {
            return work.await;
        }
        self.check_audit_log()?;
        let result = work.await;
        let object = Some(UsedObject::named("replication slot", slot.to_owned()));
        Event { class: AuditClass::Replication, command, object, text: None }
            .record_nested(self, result.as_ref().err());
        result
    }

    async fn hold_slot(&self, name: &str) -> Result<Arc<dyn Slot>> {
        self.check_replication()?;
        self.session.slots.hold(name, self.settings.identity().database).await
    }

    async fn advance(&self, slot: &dyn Slot, target: Lsn) -> Result<Lsn> {
        let minimum = slot.confirmed();
        if target < minimum {
            let message = format!("cannot advance replication slot to {target}, minimum is {minimum}");
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, message));
        }
        slot.confirm(target.min(self.current_lsn().await?)).await?;
        Ok(slot.confirmed())
    }

    async fn decode(&self, slot: &dyn Slot, read: &SlotRead, space: &dyn SpillSpace) -> Result<OutputMessages> {
        let plugin = &slot.definition().plugin;
        let catalog = self.txn.latest_catalog();
        let kind = PluginKind::named(plugin)?;
        let interrupt = self.session.interrupt.clone();
        let mut decoder = Decoder::new(kind, &read.options, &catalog, self.settings.identity(), interrupt)?;
        if decoder.is_binary() && !read.accepts_binary {
            let message = format!("logical decoding output plugin \"{plugin}\" produces binary output");
            return Err(Error::unsupported(message)
                .hint("Use pg_logical_slot_get_binary_changes or pg_logical_slot_peek_binary_changes."));
        }
        let end = self.current_lsn().await?;
        let until = read.until.map_or(end, |until| until.min(end));
        let limit = read.limit.unwrap_or(usize::MAX);
        let (messages, position) = collect(slot, &mut decoder, until, limit, space).await?;
        for warning in decoder.take_warnings() {
            self.session.notice(&self.settings, Notice::new("WARNING", "01000", warning));
        }
        if read.consumes {
            self.session.slots.record_consumption(&*self.txn);
            self.session.cursors.lock().forbid_rewind();
            slot.confirm(position).await?;
        }
        Ok(messages)
    }
}

/// Decodes whole transactions that commit before `until`, up to `limit` messages. Also returns the position reached.
async fn collect(
    slot: &dyn Slot,
    decoder: &mut Decoder,
    until: Lsn,
    limit: usize,
    space: &dyn SpillSpace,
) -> Result<(OutputMessages, Lsn)> {
    let mut position = slot.confirmed();
    let mut events = slot.read(position).await?;
    let mut messages = OutputMessages::default();
    let mut decoded = Vec::new();
    while position < until {
        let event = slots::next_event(&mut events).await?;
        match &event {
            SlotEvent::Begin(transaction) if transaction.commit_lsn >= until => return Ok((messages, until)),
            SlotEvent::Progress(lsn) if *lsn >= until => return Ok((messages, until)),
            SlotEvent::Message { lsn, .. } if *lsn > until => break,
            _ => {}
        }
        decoder.decode(&event, &mut decoded)?;
        decoded.drain(..).try_for_each(|message| messages.push(message, space))?;
        if let Some(reached) = slots::position_after(&event) {
            position = position.max(reached);
            if messages.len() >= limit {
                break;
            }
        }
        // The events may never have to wait, but the statement must remain cancellable.
        tokio::task::coop::consume_budget().await;
    }
    Ok((messages, position))
}

#[dyn_async]
impl SlotAccess for SessionView {
    async fn create_slot(&self, name: &str, plugin: &str, is_temporary: bool) -> Result<Lsn> {
        self.check_replication()?;
        slots::check_has_not_written(&*self.txn)?;
        let database = self.settings.identity().database;
        let created = self.session.slots.create(NewSlot { name, database, plugin, is_temporary }, None);
        self.audited("CREATE_REPLICATION_SLOT", name, created).await
    }

    async fn drop_slot(&self, name: &str) -> Result<()> {
        self.check_replication()?;
        self.audited("DROP_REPLICATION_SLOT", name, self.session.slots.remove(name)).await
    }

    async fn advance_slot(&self, name: &str, target: Lsn) -> Result<Lsn> {
        let slot = self.hold_slot(name).await?;
        let result = self.audited("ADVANCE_REPLICATION_SLOT", name, self.advance(&*slot, target)).await;
        slots::release(&*slot).await.and(result)
    }

    async fn read_slot(&self, name: &str, read: SlotRead, space: &dyn SpillSpace) -> Result<OutputMessages> {
        let slot = self.hold_slot(name).await?;
        let result = self.audited("READ_CHANGES", name, self.decode(&*slot, &read, space)).await;
        // An error here would lose the consumed changes, and the slot is then released in the background.
        _ = slots::release(&*slot).await;
        result
    }

    async fn emit_message(&self, is_transactional: bool, prefix: &str, content: &[u8]) -> Result<Lsn> {
        let database = self.settings.identity().database;
        let message =
            LogicalMessage { database, is_transactional, prefix: prefix.to_owned(), content: content.to_vec() };
        self.shared().cluster.slots().emit(&*self.txn, message).await
    }

    async fn current_lsn(&self) -> Result<Lsn> {
        self.shared().cluster.slots().current_lsn().await
    }
}
