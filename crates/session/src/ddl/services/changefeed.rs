//! Binds the statements about changefeeds.
//!
//! Invariant: the caller has checked that the role is a superuser, and stores the changefeed's progress afterwards.

use crate::ddl::clauses::options;
use crate::ddl::{Binder, BoundDdl, create_table};
use atoll_model::{CatalogCommand, ChangefeedChange, Error, RelationName, Result};
use atoll_sql::syntax::tree::{ChangefeedAction, CreateChangefeed, QualifiedName, Statement, StorageOption};
use atoll_sql::syntax::{build, parse};

/// The topic that is created for a changefeed, apart from its name and placement.
const TOPIC: &str = "CREATE TOPIC t (key jsonb, op text NOT NULL, before jsonb, after jsonb, source jsonb NOT NULL, ts_ms bigint NOT NULL)";
const INITIAL: &str = "initial";
const TOMBSTONES: &str = "tombstones";

pub(crate) fn bind(binder: &Binder<'_>, name: &str, action: &ChangefeedAction) -> Result<BoundDdl> {
    let command = |change| CatalogCommand::Changefeed(name.to_owned(), change);
    let exists = binder.catalog.changefeeds().require(name).is_ok();
    Ok(match action {
        ChangefeedAction::Create(create) if create.if_not_exists && exists => {
            BoundDdl::skipped("CREATE CHANGEFEED", "42710", format!("changefeed \"{name}\" already exists, skipping"))
        }
        ChangefeedAction::Create(create) => {
            let tables = table_names(binder, &create.tables)?;
            let topic = RelationName::public(&create.topic);
            let tombstones = flag(&create.options, TOMBSTONES)?.unwrap_or(false);
            let mut bound = BoundDdl { tag: "CREATE CHANGEFEED", ..create_topic(binder, create)? };
            bound.apply(command(ChangefeedChange::Create { tables, topic, tombstones }));
            bound
        }
        ChangefeedAction::SetTables(tables) => {
            BoundDdl::single("ALTER CHANGEFEED", command(ChangefeedChange::SetTables(table_names(binder, tables)?)))
        }
        ChangefeedAction::Drop { if_exists: true } if !exists => {
            BoundDdl::skipped("DROP CHANGEFEED", "00000", format!("changefeed \"{name}\" does not exist, skipping"))
        }
        ChangefeedAction::Drop { .. } => BoundDdl::single("DROP CHANGEFEED", command(ChangefeedChange::Drop)),
        ChangefeedAction::Restart(list) if let Some(other) = list.iter().find(|option| !is_named(option, INITIAL)) => {
            return Err(options::unrecognized(&other.name));
        }
        ChangefeedAction::Restart(_)
        | ChangefeedAction::Pause
        | ChangefeedAction::Resume
        | ChangefeedAction::SkipGap => BoundDdl::empty("ALTER CHANGEFEED"),
    })
}

/// Returns the value of the option `initial`.
pub(crate) fn initial(options: &[StorageOption]) -> Result<Option<bool>> {
    flag(options, INITIAL)
}

fn flag(list: &[StorageOption], name: &str) -> Result<Option<bool>> {
    let mut values = options::pairs(list).into_iter().filter(|(other, _)| other == name);
    match (values.next(), values.next()) {
        (first, None) => first.map(|(_, value)| options::parse_boolean(name, &value)).transpose(),
        (_, Some(_)) => Err(options::invalid(format!("option \"{name}\" specified more than once"))),
    }
}

fn is_named(option: &StorageOption, name: &str) -> bool {
    option.namespace.is_none() && option.name == name
}

fn table_names(binder: &Binder<'_>, names: &[QualifiedName]) -> Result<Vec<RelationName>> {
    names.iter().map(|name| binder.relation_name(name)).collect()
}

/// Creates the topic with the options that are not the changefeed's own, unless it exists.
fn create_topic(binder: &Binder<'_>, create: &CreateChangefeed) -> Result<BoundDdl> {
    let mut topic_options = create.options.clone();
    topic_options.retain(|option| !is_named(option, INITIAL) && !is_named(option, TOMBSTONES));
    if binder.catalog.names().contains_key(&RelationName::public(&create.topic)) {
        if topic_options.is_empty() && create.tablespace.is_none() {
            return Ok(BoundDdl::empty("CREATE TOPIC"));
        }
        return Err(options::invalid(format!("cannot set the options of the existing topic \"{}\"", create.topic))
            .hint("The options of a changefeed are initial and tombstones."));
    }
    let Some(Statement::CreateTable(mut topic)) = parse(TOPIC)?.pop().map(|parsed| parsed.statement) else {
        return Err(Error::internal("the definition of a changefeed's topic is invalid"));
    };
    (topic.name, topic.options, topic.tablespace) =
        (build::name(&create.topic), topic_options, create.tablespace.clone());
    create_table(binder, &topic, None)
}
