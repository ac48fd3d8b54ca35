//! Binds CREATE TRIGGER, and the actions that enable and disable triggers.
//!
//! Invariant: a trigger's condition and transition tables refer only to rows that its events have.

use super::target::Target;
use crate::ddl::clauses::expression::reject_parameters;
use crate::ddl::clauses::{firing, stored};
use crate::ddl::names::{duplicate_column, strings};
use crate::ddl::{Binder, routine};
use atoll_model::{
    CatalogCommand, ColumnId, Deferral, Error, ErrorKind, Privileges, RelationId, RelationName, Result, RuleChange,
    Securable, Trigger, TriggerEvent, TriggerFiring, TriggerFunction, TriggerPartition, TriggerTiming,
};
use atoll_query::row::BUILT_IN_TRIGGER_FUNCTIONS;
use atoll_sql::algebra::{self, ColumnDefault};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::tree::{
    self, CreateTrigger, FiringMode, FunctionSignature, Name, ObjectKind, QualifiedName, TransitionKind,
    TriggerSelection,
};
use std::sync::Arc;

pub(super) fn create(binder: &Binder<'_>, create: &CreateTrigger) -> Result<CatalogCommand> {
    let open = |name: &QualifiedName| Target::open(binder, &binder.relation_name(name)?, "triggers");
    let relation = binder.relation_name(&create.table)?;
    let (table, fragment) = storing_relation(binder, &relation);
    let target = Target::open(binder, &table, "triggers")?;
    let referenced = create.referenced_table.as_ref().map(open).transpose()?;
    for relation in referenced.iter().chain([&target]) {
        check_privilege(binder, relation.id, Privileges::TRIGGER, relation.kind(), &relation.name)?;
    }
    check_timing(&target, create)?;
    let (id, name) = identity(binder, &target, fragment, create)?;
    let mut trigger = Trigger {
        id,
        name,
        partition: fragment.map(|own| TriggerPartition { fragment: own.to_owned(), name: create.name.to_string() }),
        timing: match create.timing {
            tree::TriggerTiming::Before => TriggerTiming::Before,
            tree::TriggerTiming::After => TriggerTiming::After,
            tree::TriggerTiming::InsteadOf => TriggerTiming::InsteadOf,
        },
        events: create.events.iter().copied().map(event).collect(),
        columns: columns(binder, &target, &create.columns)?,
        for_each_row: create.for_each_row,
        condition: create.condition.as_ref().map(|expr| condition(binder, &target, create, expr)).transpose()?,
        function: function(binder, &create.function)?,
        arguments: strings(&create.arguments),
        old_table: None,
        new_table: None,
        constraint: create.constraint.as_ref().map(|constraint| match constraint.deferrable {
            true if constraint.initially_deferred => Deferral::Deferred,
            true => Deferral::Immediate,
            false => Deferral::Never,
        }),
        referenced_table: referenced.map(|referenced| referenced.id),
        firing: TriggerFiring::Origin,
    };
    trigger.events.sort();
    for (kind, name) in &create.transitions {
        add_transition_table(&target, &mut trigger, *kind, name)?;
    }
    Ok(CatalogCommand::Rule(target.name, RuleChange::PutTrigger(Box::new(trigger))))
}

/// Returns the relation that stores the triggers of `name`, and `name` itself if it is a fragment.
pub(super) fn storing_relation<'n>(binder: &Binder<'_>, name: &'n RelationName) -> (RelationName, Option<&'n str>) {
    binder
        .catalog
        .fragment(name)
        .map_or_else(|| (name.clone(), None), |(table, _)| (table.name.clone(), Some(name.as_str())))
}

fn event(event: tree::TriggerEvent) -> TriggerEvent {
    match event {
        tree::TriggerEvent::Insert => TriggerEvent::Insert,
        tree::TriggerEvent::Update => TriggerEvent::Update,
        tree::TriggerEvent::Delete => TriggerEvent::Delete,
        tree::TriggerEvent::Truncate => TriggerEvent::Truncate,
    }
}

fn check_privilege(binder: &Binder<'_>, id: RelationId, privilege: Privileges, kind: &str, name: &str) -> Result<()> {
    if binder
        .catalog
        .security()
        .privileges_of(&binder.identity.current_user, Securable::Relation(id))
        .contains(privilege)
    {
        return Ok(());
    }
    Err(Error::new(ErrorKind::InsufficientPrivilege, format!("permission denied for {kind} {name}")))
}

/// Fails with the message of the first rule that is violated.
fn reject(rules: &[(bool, &str)], error: impl Fn(String) -> Error) -> Result<()> {
    rules.iter().find(|(is_violated, _)| *is_violated).map_or(Ok(()), |(_, message)| Err(error((*message).to_owned())))
}

fn invalid(message: String) -> Error {
    Error::new(ErrorKind::InvalidObjectDefinition, message)
}

fn wrong_kind(target: &Target, detail: String) -> Error {
    Error::new(ErrorKind::WrongObjectType, format!("\"{}\" is a {}", target.name, target.kind())).detail(detail)
}

fn check_timing(target: &Target, create: &CreateTrigger) -> Result<()> {
    let is_view = target.is_view();
    let is_instead = create.timing == tree::TriggerTiming::InsteadOf;
    let truncates = create.events.contains(&tree::TriggerEvent::Truncate);
    let kinds = [
        (!is_view && is_instead, "Tables cannot have INSTEAD OF triggers."),
        (is_view && !is_instead && create.for_each_row, "Views cannot have row-level BEFORE or AFTER triggers."),
        (is_view && truncates, "Views cannot have TRUNCATE triggers."),
    ];
    reject(&kinds, |detail| wrong_kind(target, detail))?;
    let clauses = [
        (truncates && create.for_each_row, "TRUNCATE FOR EACH ROW triggers are not supported"),
        (is_instead && !create.for_each_row, "INSTEAD OF triggers must be FOR EACH ROW"),
        (is_instead && create.condition.is_some(), "INSTEAD OF triggers cannot have WHEN conditions"),
        (is_instead && !create.columns.is_empty(), "INSTEAD OF triggers cannot have column lists"),
    ];
    reject(&clauses, Error::unsupported)
}

/// Returns the ID and the stored name of the trigger that OR REPLACE replaces, or else 0 and the declared name.
fn identity(
    binder: &Binder<'_>,
    target: &Target,
    fragment: Option<&str>,
    create: &CreateTrigger,
) -> Result<(RelationId, String)> {
    let name = create.name.as_str();
    let mut own = binder.catalog.triggers().of(target.id).iter().filter(|old| old.fragment() == fragment);
    match own.find(|old| create.or_replace && old.declared_name() == name) {
        Some(old) if old.constraint.is_some() => {
            let message = format!("trigger \"{name}\" for relation \"{}\" is a constraint trigger", target.name);
            Err(Error::new(ErrorKind::DuplicateObject, message))
        }
        Some(old) => Ok((old.id, old.name.clone())),
        None => Ok((RelationId(0), name.to_owned())),
    }
}

fn columns(binder: &Binder<'_>, target: &Target, names: &[Name]) -> Result<Vec<ColumnId>> {
    let mut ids = Vec::new();
    for name in names {
        let index = target.column_index(name)?;
        let mut stored = binder.catalog.tables().get(&target.id).into_iter().flat_map(|table| &table.columns);
        let id = stored.find(|column| column.name == *name).map_or(ColumnId(index as u16 + 1), |column| column.id);
        if ids.contains(&id) {
            return Err(duplicate_column(name));
        }
        ids.push(id);
    }
    Ok(ids)
}

fn condition(binder: &Binder<'_>, target: &Target, create: &CreateTrigger, expr: &tree::Expr) -> Result<String> {
    let table = &target.definition;
    let plan = binder.plan(|context| context.trigger_condition(table, expr))?;
    reject_parameters(&plan)?;
    let old = &plan.accesses[0].select;
    let new = &plan.accesses[1].select;
    let is_generated = |index: &usize| matches!(table.columns[*index].default, Some(ColumnDefault::Generated(_)));
    let has = |event| create.events.contains(&event);
    let rules = [
        (
            !create.for_each_row && (old.is_some() || new.is_some()),
            "statement trigger's WHEN condition cannot reference column values",
        ),
        (
            old.is_some() && has(tree::TriggerEvent::Insert),
            "INSERT trigger's WHEN condition cannot reference OLD values",
        ),
        (
            new.is_some() && has(tree::TriggerEvent::Delete),
            "DELETE trigger's WHEN condition cannot reference NEW values",
        ),
        (
            create.timing == tree::TriggerTiming::Before && new.iter().flatten().any(is_generated),
            "BEFORE trigger's WHEN condition cannot reference NEW generated columns",
        ),
    ];
    reject(&rules, invalid)?;
    let rows =
        ["old", "new"].map(|name| Arc::new(algebra::Table { name: name.into(), ..algebra::Table::clone(table) }));
    stored::expression(binder, expr, &rows, None)
}

fn function(binder: &Binder<'_>, name: &QualifiedName) -> Result<TriggerFunction> {
    let may_be_built_in = name.qualifiers.last().is_none_or(|schema| schema == "pg_catalog");
    if may_be_built_in && BUILT_IN_TRIGGER_FUNCTIONS.contains(&name.name.as_str()) {
        return Ok(TriggerFunction::BuiltIn(name.name.to_string()));
    }
    let signature = FunctionSignature { name: name.clone(), parameters: Some(Vec::new()) };
    let function = routine::find(binder, ObjectKind::Function, &signature)?;
    check_privilege(binder, function.id, Privileges::EXECUTE, "function", &function.name)?;
    if function.result.oid != TypeId::TRIGGER.oid() {
        return Err(invalid(format!("function {name} must return type trigger")));
    }
    Ok(TriggerFunction::Routine(function.id))
}

fn add_transition_table(target: &Target, trigger: &mut Trigger, kind: TransitionKind, name: &str) -> Result<()> {
    let (slot, clause, own_event, events) = match kind {
        TransitionKind::OldTable => (&mut trigger.old_table, "OLD TABLE", TriggerEvent::Delete, "a DELETE"),
        TransitionKind::NewTable => (&mut trigger.new_table, "NEW TABLE", TriggerEvent::Insert, "an INSERT"),
        TransitionKind::OldRow | TransitionKind::NewRow => {
            return Err(Error::unsupported("ROW variable naming in the REFERENCING clause is not supported")
                .hint("Use OLD TABLE or NEW TABLE for naming transition tables."));
        }
    };
    let is_repeated = slot.replace(name.to_owned()).is_some();
    reject(&[(target.is_view(), "Triggers on views cannot have transition tables.")], |text| wrong_kind(target, text))?;
    let is_early = trigger.timing != TriggerTiming::After;
    reject(&[(is_early, "transition table name can only be specified for an AFTER trigger")], invalid)?;
    let unsupported = [
        (
            trigger.events.contains(&TriggerEvent::Truncate),
            "TRUNCATE triggers with transition tables are not supported",
        ),
        (trigger.events.len() > 1, "transition tables cannot be specified for triggers with more than one event"),
        (!trigger.columns.is_empty(), "transition tables cannot be specified for triggers with column lists"),
    ];
    reject(&unsupported, Error::unsupported)?;
    if trigger.events != [own_event] && trigger.events != [TriggerEvent::Update] {
        return Err(invalid(format!("{clause} can only be specified for {events} or UPDATE trigger")));
    }
    if is_repeated {
        return Err(invalid(format!("{clause} cannot be specified multiple times")));
    }
    reject(&[(trigger.old_table == trigger.new_table, "OLD TABLE name and NEW TABLE name cannot be the same")], invalid)
}

/// Binds ENABLE TRIGGER or DISABLE TRIGGER. As in PostgreSQL, ALL includes the enforcement of foreign keys.
pub(super) fn set_firing(
    binder: &Binder<'_>,
    relation: &RelationName,
    mode: FiringMode,
    selection: &TriggerSelection,
) -> Result<Vec<RuleChange>> {
    let (table, fragment) = storing_relation(binder, relation);
    let catalog = binder.catalog;
    let id = Target::owned_table(binder, &table, "triggers")?.id;
    let firing = firing::bind(mode);
    let is_selected = |own: &&Arc<Trigger>| !matches!(selection, TriggerSelection::Named(name) if own.declared_name() != name.as_str());
    let put = |trigger: &Arc<Trigger>| RuleChange::PutTrigger(Box::new(Trigger { firing, ..Trigger::clone(trigger) }));
    let selected: Vec<_> = catalog.triggers().of(id).iter().filter(is_selected).collect();
    let mut changes: Vec<_> = selected.iter().copied().filter(|own| own.fragment() == fragment).map(put).collect();
    let partition = catalog.tables().get(&id).zip(fragment);
    let is_inherited = |own: &&Arc<Trigger>| partition.is_some_and(|(table, name)| own.is_inherited_by(table, name));
    let inherited: Vec<_> = selected.into_iter().filter(is_inherited).collect();
    let shared = || {
        Error::unsupported(format!("cannot enable or disable the triggers that partition \"{relation}\" inherits"))
            .hint("Use the partitioned table instead.")
    };
    // Tools repeat the action for each partition, which is accepted if its table is already in that state.
    if inherited.iter().any(|own| own.firing != firing) {
        return Err(shared());
    }
    let has_foreign_keys =
        catalog.tables().values().any(|child| child.foreign_keys.iter().any(|key| child.id == id || key.parent == id));
    match selection {
        TriggerSelection::Named(name) if changes.is_empty() && inherited.is_empty() => {
            let message = format!("trigger \"{name}\" for table \"{relation}\" does not exist");
            return Err(Error::new(ErrorKind::UndefinedObject, message));
        }
        TriggerSelection::All if has_foreign_keys && !catalog.roles().is_superuser(&binder.identity.current_user) => {
            let message = format!("must be superuser to enable or disable the foreign keys of table \"{table}\"");
            return Err(Error::new(ErrorKind::InsufficientPrivilege, message).hint("Use USER instead of ALL."));
        }
        TriggerSelection::All => {
            let are_enforced = !has_foreign_keys || firing != TriggerFiring::Disabled;
            if fragment.is_some() && are_enforced == catalog.unchecked_tables().contains(&id) {
                return Err(shared());
            }
            changes.push(RuleChange::EnableForeignKeys(are_enforced));
        }
        TriggerSelection::Named(_) | TriggerSelection::User => {}
    }
    Ok(changes)
}
