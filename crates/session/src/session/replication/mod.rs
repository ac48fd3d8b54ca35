//! Runs the commands of a replication connection.
//!
//! Invariant: a snapshot that a new slot has exported stays available until the connection's next query.

mod command;
mod sender;

use super::block::TransactionBlock;
use super::transaction;
use crate::privileges;
use crate::settings::{AuditClass, AuditLevel};
use crate::shared::audit_log::is_denial;
use crate::statement::audit::{Event, watches_slots};
use crate::statement::interrupted;
use crate::statement::slots::{self, NewSlot};
use atoll_model::{Error, ErrorKind, Result, SqlType, Value, clock};
use atoll_ports::cluster::Transaction;
use atoll_ports::interrupt::interruptible;
use atoll_ports::replication::{OutputStream, PluginOption};
use atoll_ports::session::{Canceller, Execution, ReplicationReply, ResultColumn};
use atoll_ports::site::{BranchOptions, Isolation};
use atoll_ports::slots::Lsn;
use atoll_query::decoding::{Decoder, PluginKind};
use atoll_query::interrupt::Interrupt;
use atoll_query::row::UsedObject;
use command::{Command, SnapshotAction};
use sender::SlotSender;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

/// The time between two attempts of `DROP_REPLICATION_SLOT … WAIT`.
const DROP_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Runs a command. Returns `None` if the text is SQL. `exporter` is the transaction that has an exported snapshot.
pub(super) async fn run(
    block: &mut TransactionBlock,
    exporter: &mut Option<Arc<dyn Transaction>>,
    text: &str,
) -> Result<Option<ReplicationReply>> {
    if let Some(previous) = exporter.take() {
        previous.rollback();
    }
    let Some(command) = command::parse(text)? else { return Ok(None) };
    let (tag, slot) = match &command {
        Command::IdentifySystem => ("IDENTIFY_SYSTEM", None),
        Command::Create { name, .. } => ("CREATE_REPLICATION_SLOT", Some(name)),
        Command::Alter { name } => ("ALTER_REPLICATION_SLOT", Some(name)),
        Command::Drop { name, .. } => ("DROP_REPLICATION_SLOT", Some(name)),
        Command::Read { name } => ("READ_REPLICATION_SLOT", Some(name)),
        Command::Start { name, .. } => ("START_REPLICATION", Some(name)),
    };
    let object = slot.map(|name| UsedObject::named("replication slot", name.clone()));
    let is_audited = watches_slots(block.settings());
    if is_audited {
        block.shared().audit().check()?;
    }
    let result = authorize_and_execute(block, exporter, command, text).await;
    let error = result.as_ref().err();
    if is_audited
        || (error.is_some_and(is_denial) && block.settings().audit().covers(AuditClass::Denied, AuditLevel::Client))
    {
        block.state.audit.next_statement();
        let event = Event { class: AuditClass::Replication, command: tag, object, text: Some(text) };
        event.record(&block.state, block.settings(), error);
    }
    result.map(Some)
}

async fn authorize_and_execute(
    block: &mut TransactionBlock,
    exporter: &mut Option<Arc<dyn Transaction>>,
    command: Command,
    text: &str,
) -> Result<ReplicationReply> {
    if block.current.is_failed() {
        return Err(transaction::failed());
    }
    block.apply_pending_settings();
    block.follow_roles();
    let catalog = block.state.committed_catalog();
    privileges::check_replication(&catalog, block.settings().authenticated_user(), "use replication slots")?;
    block.activity.set_active(&Arc::from(text), block.settings(), block.transaction_start(), clock::now());
    let canceller = block.state.canceller.clone();
    let interrupt = interrupted(&canceller, Duration::ZERO);
    interruptible(pin!(execute(block, exporter, command)), interrupt).await
}

async fn execute(
    block: &mut TransactionBlock,
    exporter: &mut Option<Arc<dyn Transaction>>,
    command: Command,
) -> Result<ReplicationReply> {
    let state = block.state.clone();
    let cluster = &state.shared.cluster;
    let database = block.identity().database;
    let execution = match command {
        Command::IdentifySystem => {
            let end = cluster.slots().last_lsn().await?;
            let catalog = cluster.catalog();
            let fields = [
                ("systemid", SqlType::Text, Value::Text(cluster.backups().cluster().0.to_string())),
                ("timeline", SqlType::Int4, Value::Int4(1)),
                ("xlogpos", SqlType::Text, Value::Text(end.to_string())),
                ("dbname", SqlType::Text, Value::Text(catalog.databases().name_of(database).to_owned())),
            ];
            one_row("IDENTIFY_SYSTEM", fields)
        }
        Command::Create { name, plugin, is_temporary, snapshot } => {
            let reader = snapshot_reader(block, snapshot)?;
            let slot = NewSlot { name: &name, database, plugin: &plugin, is_temporary };
            let start = state.slots.create(slot, reader.clone()).await?;
            let mut exported = Value::Null;
            if let Some(reader) = reader.filter(|_| snapshot == SnapshotAction::Export) {
                exported = Value::Text(reader.export_snapshot().await?.to_string());
                *exporter = Some(reader);
            }
            let fields = [
                ("slot_name", SqlType::Text, Value::Text(name)),
                ("consistent_point", SqlType::Text, Value::Text(start.to_string())),
                ("snapshot_name", SqlType::Text, exported),
                ("output_plugin", SqlType::Text, Value::Text(plugin)),
            ];
            one_row("CREATE_REPLICATION_SLOT", fields)
        }
        Command::Alter { name } => {
            let slot = state.slots.hold(&name, database).await?;
            slots::release(&*slot).await?;
            Execution::Done { tag: "ALTER_REPLICATION_SLOT", rows: None }
        }
        Command::Drop { name, waits } => {
            loop {
                match state.slots.remove(&name).await {
                    Err(error) if waits && error.kind() == ErrorKind::ObjectInUse => {}
                    result => break result?,
                }
                tokio::time::sleep(DROP_RETRY_DELAY).await;
            }
            Execution::Done { tag: "DROP_REPLICATION_SLOT", rows: None }
        }
        Command::Read { name } => {
            let all = cluster.slots().list().await?;
            if all.iter().any(|slot| slot.definition.name == name) {
                return Err(Error::unsupported("cannot use READ_REPLICATION_SLOT with a logical replication slot"));
            }
            let columns =
                [("slot_type", SqlType::Text), ("restart_lsn", SqlType::Text), ("restart_tli", SqlType::Int8)];
            one_row("READ_REPLICATION_SLOT", columns.map(|(name, ty)| (name, ty, Value::Null)))
        }
        Command::Start { name, from, options } => {
            return start(block, &name, from, &options).await.map(ReplicationReply::Stream);
        }
    };
    Ok(ReplicationReply::Result(execution))
}

fn one_row<const N: usize>(tag: &'static str, fields: [(&str, SqlType, Value); N]) -> Execution {
    let (columns, row): (Vec<_>, Vec<_>) =
        fields.into_iter().map(|(name, ty, value)| (ResultColumn::new(name, ty), value)).unzip();
    Execution::Rows { columns: columns.into(), rows: vec![row], tag }
}

/// Returns the transaction that gets the snapshot of a new slot.
fn snapshot_reader(block: &mut TransactionBlock, action: SnapshotAction) -> Result<Option<Arc<dyn Transaction>>> {
    let reject = |word: &str, rule: &str| {
        Err(Error::new(ErrorKind::ActiveTransaction, format!("CREATE_REPLICATION_SLOT ... (SNAPSHOT '{word}') {rule}")))
    };
    if let Some(txn) = block.current.txn() {
        slots::check_has_not_written(&**txn)?;
    }
    match action {
        SnapshotAction::Nothing => Ok(None),
        SnapshotAction::Export if block.is_open() => reject("export", "must not be called inside a transaction"),
        SnapshotAction::Export => {
            let options = BranchOptions { isolation: Isolation::RepeatableRead, read_only: true, ..Default::default() };
            Ok(Some(block.state.begin(options)))
        }
        SnapshotAction::Use if !block.is_open() => reject("use", "must be called inside a transaction"),
        SnapshotAction::Use if block.options().isolation != Isolation::RepeatableRead => {
            reject("use", "must be called in REPEATABLE READ isolation mode transaction")
        }
        SnapshotAction::Use if block.current.is_used() => reject("use", "must be called before any query"),
        SnapshotAction::Use if block.current.savepoints() > 0 => {
            reject("use", "must not be called in a subtransaction")
        }
        SnapshotAction::Use => block.transaction().map(Some),
    }
}

async fn start(block: &mut TransactionBlock, name: &str, from: Lsn, options: &[PluginOption]) -> Result<OutputStream> {
    let state = block.state.clone();
    let identity = block.identity().clone();
    let slot = state.slots.hold(name, identity.database).await?;
    // The stream also ends without a cancel request, when its client leaves or stops answering.
    let canceller = Arc::new(Canceller::default());
    let interrupt = Interrupt::new(canceller.clone());
    let opened = async {
        let plugin = PluginKind::named(&slot.definition().plugin)?;
        let decoder = Decoder::new(plugin, options, &state.committed_catalog(), &identity, interrupt)?;
        let start = slot.align(from).await?;
        slot.read(start).await.map(|events| (decoder, start, events))
    };
    let (decoder, start, events) = match opened.await {
        Ok(opened) => opened,
        Err(error) => return slots::release(&*slot).await.and(Err(error)),
    };
    let sender = SlotSender::new(slot, start, canceller);
    block.activity.set_sender(&sender.state);
    let batches = sender.batches(decoder, events);
    Ok(OutputStream { start, batches, sender: Arc::new(sender), timeout: block.settings().sender_timeout() })
}
