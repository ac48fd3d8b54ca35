//! CREATE, ALTER and DROP SUBSCRIPTION.
//!
//! Invariants:
//! - Only superusers may run them, because a subscription connects to any server and writes to any table.
//! - No slot exists without its subscription. The job creates it after CREATE has committed, and DROP removes it before
//!   it commits. Both hold a lock on the subscription's table.

use super::outcome::done;
use super::steps;
use crate::ddl::BoundDdl;
use crate::ddl::services::subscription::{self as options, Options};
use crate::privileges::check_superuser;
use crate::services::subscriptions::{connect, connect_to, slot_of, store_connection, target};
use crate::statement::StatementContext;
use atoll_model::{Catalog, CatalogCommand, DatabaseId, Error, ErrorKind, RelationId, Result};
use atoll_ports::publisher::{Lsn, Publisher};
use atoll_ports::session::{Execution, Notice};
use atoll_query::subscriptions::{self, Progress, PublisherStatus, SubscribedTable, Subscription};
use atoll_sql::syntax::tree::{Name, SubscriptionAction};
use std::collections::BTreeMap;

/// Maximum number of subscriptions. Each has its own job and connections.
const MAX_SUBSCRIPTIONS: usize = 64;
/// Maximum length of a name. The names that are derived from it must be valid identifiers.
const MAX_NAME_BYTES: usize = 40;

/// Runs a statement. `is_in_block` is true if other statements share its transaction.
pub(crate) async fn run(
    cx: &StatementContext,
    name: &str,
    action: &SubscriptionAction,
    is_in_block: bool,
) -> Result<Execution> {
    let tag = action.tag();
    check_superuser(&cx.shared.cluster.catalog(), &cx.identity().current_user, "manage subscriptions")?;
    // A rollback would not restore a slot or a connection string.
    if is_in_block && !matches!(action, SubscriptionAction::Enable(_)) {
        return Err(Error::new(ErrorKind::ActiveTransaction, format!("{tag} cannot run inside a transaction block")));
    }
    cx.shared.cluster.catalog().check_primary(format!("execute {tag}"))?;
    if cx.txn.options().read_only {
        let message = format!("cannot execute {tag} in a read-only transaction");
        return Err(Error::new(ErrorKind::ReadOnlyTransaction, message));
    }
    match (action, find(&cx.catalog(), name)) {
        (SubscriptionAction::Create { .. }, Ok(_)) => {
            return Err(Error::new(ErrorKind::DuplicateObject, format!("subscription \"{name}\" already exists")));
        }
        (SubscriptionAction::Create { connection, publications, options: list }, Err(_)) => {
            create(cx, name, &connection.0, publications, options::of_create(list)?).await?;
        }
        (SubscriptionAction::Drop { if_exists: true }, Err(error)) => {
            cx.notice(Notice::new("NOTICE", "00000", format!("{error}, skipping")));
        }
        (SubscriptionAction::Drop { .. }, Ok(_)) => remove(cx, name).await?,
        (_, id) => alter(cx, id?, action).await?,
    }
    Ok(done(tag))
}

/// Checks that no subscription writes to a database that is being dropped.
pub(super) async fn check_database_is_unused(cx: &StatementContext, database: DatabaseId) -> Result<()> {
    let catalog = cx.shared.cluster.catalog();
    for (id, name) in subscriptions::list(&catalog) {
        if subscriptions::read::<Subscription>(&*cx.shared.cluster, id).await?.database == database {
            let database = catalog.databases().name_of(database);
            let message = format!("database \"{database}\" is being used by logical replication subscription");
            return Err(Error::new(ErrorKind::ObjectInUse, message).hint(format!("Drop subscription {name} first.")));
        }
    }
    Ok(())
}

fn find(catalog: &Catalog, name: &str) -> Result<RelationId> {
    let id = catalog.table(subscriptions::table_name(name)).map(|table| table.id);
    id.ok_or_else(|| Error::new(ErrorKind::UndefinedObject, format!("subscription \"{name}\" does not exist")))
}

/// Creates or drops the table of a subscription.
async fn change_catalog(cx: &StatementContext, tag: &'static str, command: CatalogCommand) -> Result<()> {
    let mut unlocked = BoundDdl::empty(tag);
    unlocked.cascade(command);
    let bound = steps::bind_with(cx, "", &|_| Ok(unlocked.clone())).await?;
    steps::execute(cx, bound).await
}

async fn create(
    cx: &StatementContext,
    name: &str,
    connection: &str,
    publications: &[Name],
    given: Options,
) -> Result<()> {
    check_can_create(cx, name)?;
    let publisher = connect_to(&cx.shared, connection).await?;
    let slot = format!("atoll_{}", uuid::Uuid::new_v4().simple());
    let mut subscription = Subscription {
        version: 0,
        database: cx.identity().database,
        is_enabled: given.is_enabled.unwrap_or(true),
        address: publisher.address(),
        publications: publications.iter().map(ToString::to_string).collect(),
        slot: Some(slot.clone()),
        tables: BTreeMap::new(),
        listed_at: Lsn(0),
        run_as_owner: given.run_as_owner.unwrap_or(false),
    };
    list_tables(cx, &*publisher, &mut subscription).await?;
    let command = CatalogCommand::CreateTable(Box::new(subscriptions::new_table(name)));
    change_catalog(cx, "CREATE SUBSCRIPTION", command).await?;
    let id = find(&cx.catalog(), name)?;
    subscriptions::write(&*cx.txn, id, &subscription).await?;
    subscriptions::write(&*cx.txn, id, &Progress::default()).await?;
    subscriptions::write(&*cx.txn, id, &PublisherStatus::default()).await?;
    store_connection(&cx.shared, &slot, Some(connection)).await
}

fn check_can_create(cx: &StatementContext, name: &str) -> Result<()> {
    let message = if name.len() > MAX_NAME_BYTES {
        format!("subscription name cannot be longer than {MAX_NAME_BYTES} bytes")
    } else if subscriptions::list(&cx.catalog()).len() >= MAX_SUBSCRIPTIONS {
        format!("cannot have more than {MAX_SUBSCRIPTIONS} subscriptions")
    } else {
        return Ok(());
    };
    Err(Error::new(ErrorKind::ProgramLimit, message))
}

/// Replaces the subscription's tables with those that are published now. Only the new ones need a copy.
async fn list_tables(cx: &StatementContext, publisher: &dyn Publisher, subscription: &mut Subscription) -> Result<()> {
    subscription.listed_at = publisher.flushed().await?;
    let published = publisher.tables(&subscription.publications).await?;
    let catalog = cx.catalog();
    let mut previous = std::mem::take(&mut subscription.tables);
    for table in published {
        target(&catalog, subscription.database, &table.schema, &table.name, &table.columns)?;
        let copied = previous.remove(&table.oid).and_then(|known| known.copied);
        subscription.tables.insert(table.oid, SubscribedTable { schema: table.schema, name: table.name, copied });
    }
    Ok(())
}

async fn alter(cx: &StatementContext, id: RelationId, action: &SubscriptionAction) -> Result<()> {
    let mut subscription = subscriptions::lock::<Subscription>(&*cx.txn, id).await?;
    match action {
        SubscriptionAction::Enable(is_enabled) => {
            if *is_enabled {
                slot_of(&subscription)?;
            }
            subscription.is_enabled = *is_enabled;
        }
        SubscriptionAction::Connection(connection) => {
            subscription.address = connect_to(&cx.shared, &connection.0).await?.address();
            store_connection(&cx.shared, slot_of(&subscription)?, Some(connection.0.as_str())).await?;
        }
        SubscriptionAction::Refresh(list) => {
            options::check_refresh(list)?;
            let publisher = connect(&cx.shared, &subscription).await?;
            list_tables(cx, &*publisher, &mut subscription).await?;
        }
        SubscriptionAction::Set(list) => {
            let given = options::of_set(list)?;
            subscription.run_as_owner = given.run_as_owner.unwrap_or(subscription.run_as_owner);
            if given.detaches_slot {
                detach_slot(cx, &mut subscription).await?;
            }
        }
        SubscriptionAction::Create { .. } | SubscriptionAction::Drop { .. } => {
            return Err(Error::internal("statement does not alter a subscription"));
        }
    }
    subscription.version += 1;
    subscriptions::write(&*cx.txn, id, &subscription).await
}

async fn detach_slot(cx: &StatementContext, subscription: &mut Subscription) -> Result<()> {
    if subscription.is_enabled {
        return Err(Error::new(ErrorKind::Syntax, "cannot set slot_name = NONE for enabled subscription"));
    }
    let Some(slot) = subscription.slot.take() else { return Ok(()) };
    let notice = Notice::new("WARNING", "01000", format!("replication slot \"{slot}\" remains on the publisher"));
    cx.notice(notice.hint("Drop it there with pg_drop_replication_slot(), because it retains WAL."));
    store_connection(&cx.shared, &slot, None).await
}

async fn remove(cx: &StatementContext, name: &str) -> Result<()> {
    // This waits for the job's transactions on the table, and keeps it from creating the slot afterwards.
    let command = CatalogCommand::DropTable { name: subscriptions::table_name(name), cascade: false };
    change_catalog(cx, "DROP SUBSCRIPTION", command).await?;
    // The slot may have been detached during that wait. Other transactions can read the table until this one commits.
    let id = find(&cx.shared.cluster.catalog(), name)?;
    let subscription = match subscriptions::read::<Subscription>(&*cx.shared.cluster, id).await {
        Err(error) if error.kind() == ErrorKind::DataCorrupted => return Ok(()),
        stored => stored?,
    };
    let Some(slot) = &subscription.slot else { return Ok(()) };
    let publisher = connect(&cx.shared, &subscription).await.map_err(|error| {
        error.context(format!("could not drop replication slot \"{slot}\"")).hint(
            "Use ALTER SUBSCRIPTION ... DISABLE and SET (slot_name = NONE) to drop the subscription without its slot.",
        )
    })?;
    publisher.drop_slot(slot).await?;
    store_connection(&cx.shared, slot, None).await
}
