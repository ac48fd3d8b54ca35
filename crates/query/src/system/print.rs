//! The SQL of defaults, indexes, constraints, triggers and views, as the `pg_get_…def` functions return it.
//!
//! Invariant: the SQL recreates the object, in PostgreSQL too, when it runs with the reader's search path.

use super::definitions::column_list;
use super::members::{ConstraintEntry, ConstraintKind, IndexEntry, TriggerEntry};
use super::{Reader, operator_classes, texts};
use atoll_model::{
    Column, Deferral, DomainCheck, ForeignKey, Generated, IndexKey, KeySource, ObjectId, ReferentialAction, RelationId,
    Table, Trigger, TriggerEvent, TriggerFunction,
};
use atoll_sql::syntax::tree::ExprKind;
use atoll_sql::syntax::{build, parse_expression, quote_identifier};
use std::fmt::Display;

/// Returns `text` if `condition` is true, and otherwise nothing.
pub(crate) fn when(condition: bool, text: &str) -> &str {
    if condition { text } else { "" }
}

/// Returns the items with commas between them.
pub(crate) fn commas<T: Display>(items: impl IntoIterator<Item = T>) -> String {
    let mut texts = Vec::new();
    for item in items {
        texts.push(item.to_string());
    }
    texts.join(", ")
}

/// Returns a list between `before` and `after`, or nothing if the list is empty.
pub(crate) fn clause<T: Display>(before: &str, items: impl IntoIterator<Item = T>, after: &str) -> String {
    Some(commas(items)).filter(|list| !list.is_empty()).map(|list| format!("{before}{list}{after}")).unwrap_or_default()
}

/// Returns a column's default or generation expression. An identity column has none.
pub(crate) fn column_default(reader: &Reader<'_>, table: RelationId, column: &Column) -> Option<String> {
    if let Some(expression) = &column.expression {
        return Some(texts::show(reader, &ObjectId::Column(table, column.id), expression, false));
    }
    match &column.generated {
        Some(_) if reader.catalog.sequences().is_identity(column) => None,
        Some(Generated::Always(id) | Generated::ByDefault(id)) => {
            Some(format!("nextval({}::regclass)", build::string(&reader.relation_by_oid(id.0)?.to_string())))
        }
        None => Some(texts::show(reader, &ObjectId::Default(table, column.id), column.default.as_ref()?, false)),
    }
}

/// Implements `pg_get_viewdef`.
pub(crate) fn view(reader: &Reader<'_>, id: RelationId, pretty: bool) -> Option<String> {
    let materialized = || Some(&reader.catalog.materialized().get(&id)?.query);
    let query = reader.catalog.views().get(&id).map(|view| &view.query).or_else(materialized)?;
    Some(texts::show(reader, &ObjectId::Relation(id), query, pretty) + ";")
}

/// Implements `pg_get_indexdef`. For a partitioned table, `only` limits the statement to the table itself.
pub(crate) fn index(reader: &Reader<'_>, index: &IndexEntry<'_>, pretty: bool, only: bool) -> String {
    let table = if pretty { reader.relation(&index.owner.name()) } else { reader.qualified(&index.owner.name()) };
    format!(
        "CREATE {}INDEX {} ON {}{table} {}{}",
        when(index.definition.is_declared_unique(), "UNIQUE "),
        quote_identifier(&index.name),
        when(only && index.owner.is_partitioned(), "ONLY "),
        index_body(reader, index, pretty, false),
        clause(" WHERE ", index_predicate(reader, index, pretty), ""),
    )
}

fn index_body(reader: &Reader<'_>, index: &IndexEntry<'_>, pretty: bool, has_operators: bool) -> String {
    let definition = &index.definition;
    let keys = definition.keys.iter().map(|key| {
        let operator = clause(" WITH ", key.operator.as_ref().filter(|_| has_operators), "");
        format!("{}{}{operator}", index_key(reader, index, key, pretty), key_clauses(reader, key))
    });
    format!(
        "USING {} ({}){}{}{}",
        definition.method,
        commas(keys),
        included_columns(index),
        when(definition.nulls_not_distinct, " NULLS NOT DISTINCT"),
        clause(" WITH (", definition.options.iter().map(parameter), ")"),
    )
}

fn included_columns(index: &IndexEntry<'_>) -> String {
    clause(" INCLUDE (", [column_list(index.owner.table, &index.definition.include)], ")")
}

/// Returns the column or expression of a key.
pub(crate) fn index_key(reader: &Reader<'_>, index: &IndexEntry<'_>, key: &IndexKey, pretty: bool) -> String {
    match &key.source {
        KeySource::Column(id) => quote_identifier(index.owner.column_name(*id)).into_owned(),
        KeySource::Expression { text, .. } => key_expression(texts::show(reader, &index.object(), text, pretty)),
    }
}

/// Puts an expression into parentheses, unless it looks like a function call.
pub(crate) fn key_expression(text: String) -> String {
    use ExprKind::{Call, Coalesce, Greatest, Least, NullIf};
    let is_call = parse_expression(&text)
        .is_ok_and(|expr| matches!(expr.kind, Call(_) | Coalesce(_) | Greatest(_) | Least(_) | NullIf(..)));
    if is_call { text } else { format!("({text})") }
}

fn key_clauses(reader: &Reader<'_>, key: &IndexKey) -> String {
    let collation = key.collation.as_ref().and_then(|name| reader.collation(&stored_collation(reader, name)?));
    let class = key.operator_class.as_ref().map(|class| {
        let extension = operator_classes::extension_of(class);
        match extension.and_then(|name| reader.catalog.extension(reader.path.database(), name)) {
            Some(extension) => reader.shortest(&extension.name.sibling(class), false, |_| false),
            None => build::name(class),
        }
    });
    format!(
        "{}{}{}{}{}",
        clause(" COLLATE ", collation, ""),
        clause(" ", class, ""),
        clause(" (", key.options.iter().map(parameter), ")"),
        when(key.descending, " DESC"),
        when(key.nulls_first != key.descending, if key.nulls_first { " NULLS FIRST" } else { " NULLS LAST" }),
    )
}

/// Resolves the name of a collation that is stored as SQL.
pub(crate) fn stored_collation(reader: &Reader<'_>, name: &str) -> Option<atoll_model::CollationRef> {
    let path = crate::names::SearchPath::stored(reader.catalog, reader.path.database());
    Some(Reader { path, ..*reader }.find_collation(&super::identifiers::qualified_name(name).ok()?))
}

/// Returns a storage parameter as `name=value`.
pub(crate) fn parameter((name, value): &(String, String)) -> String {
    // Only the start of a name is validated.
    let (namespace, name) = name.strip_prefix("toast.").map_or(("", name.as_str()), |rest| ("toast.", rest));
    let name = format!("{namespace}{}", quote_identifier(name));
    if quote_identifier(value) == value.as_str() {
        format!("{name}={value}")
    } else {
        format!("{name}={}", build::string(value))
    }
}

pub(crate) fn index_predicate(reader: &Reader<'_>, index: &IndexEntry<'_>, pretty: bool) -> Option<String> {
    texts::show_condition(reader, &index.object(), index.definition.predicate.as_ref()?, pretty)
}

/// Returns the condition of a CHECK constraint.
pub(crate) fn check_condition(reader: &Reader<'_>, constraint: &ConstraintEntry<'_>, pretty: bool) -> Option<String> {
    let ConstraintKind::Check(check) = constraint.kind else { return None };
    texts::show_condition(reader, &constraint.object(), &check.expression, pretty)
}

/// Implements `pg_get_constraintdef`.
pub(crate) fn constraint(reader: &Reader<'_>, constraint: &ConstraintEntry<'_>, pretty: bool) -> String {
    let body = match &constraint.kind {
        ConstraintKind::Check(_) => clause("CHECK (", check_condition(reader, constraint, pretty), ")"),
        ConstraintKind::Foreign(key) => foreign_key(reader, constraint.owner.table, key),
        ConstraintKind::Index(index) if constraint.code() == 'x' => {
            let predicate = clause(" WHERE (", index_predicate(reader, index, pretty), ")");
            format!("EXCLUDE {}{predicate}", index_body(reader, index, pretty, true))
        }
        ConstraintKind::Index(index) => format!(
            "{}{} ({}{}){}",
            if index.is_primary { "PRIMARY KEY" } else { "UNIQUE" },
            when(index.definition.nulls_not_distinct, " NULLS NOT DISTINCT"),
            commas(index.definition.keys.iter().map(|key| index_key(reader, index, key, pretty))),
            when(index.definition.without_overlaps, " WITHOUT OVERLAPS"),
            included_columns(index),
        ),
    };
    body + deferral(constraint.deferral())
        + when(constraint.has_no_inherit(), " NO INHERIT")
        + when(!constraint.is_valid(), " NOT VALID")
}

pub(crate) fn deferral(deferral: Deferral) -> &'static str {
    match deferral {
        Deferral::Never => "",
        Deferral::Immediate => " DEFERRABLE",
        Deferral::Deferred => " DEFERRABLE INITIALLY DEFERRED",
    }
}

pub(crate) fn domain_condition(reader: &Reader<'_>, domain: RelationId, check: &DomainCheck, pretty: bool) -> String {
    texts::show(reader, &ObjectId::Constraint(domain, check.name.clone()), &check.expression, pretty)
}

pub(crate) fn domain_check(reader: &Reader<'_>, domain: RelationId, check: &DomainCheck, pretty: bool) -> String {
    format!("CHECK ({}){}", domain_condition(reader, domain, check, pretty), when(!check.valid, " NOT VALID"))
}

/// Returns the actions ON UPDATE and ON DELETE, each as its code in `pg_constraint` and its keywords.
pub(crate) fn actions(key: &ForeignKey) -> [(char, &'static str); 2] {
    [(key.on_update, key.options.restricts_update), (key.on_delete, key.options.restricts_delete)].map(|action| {
        match action {
            (ReferentialAction::NoAction, false) => ('a', "NO ACTION"),
            (ReferentialAction::NoAction, true) => ('r', "RESTRICT"),
            (ReferentialAction::Cascade, _) => ('c', "CASCADE"),
            (ReferentialAction::SetNull, _) => ('n', "SET NULL"),
            (ReferentialAction::SetDefault, _) => ('d', "SET DEFAULT"),
        }
    })
}

fn foreign_key(reader: &Reader<'_>, table: &Table, key: &ForeignKey) -> String {
    let parent = reader.catalog.tables().get(&key.parent);
    let parent = parent.map(|own| format!("{}({})", reader.relation(&own.name), column_list(own, &key.parent_columns)));
    let [on_update, on_delete] = actions(key).map(|(code, keywords)| (code != 'a').then_some(keywords));
    let cleared: Vec<_> = key.options.delete_columns.iter().map(|position| key.columns[*position]).collect();
    format!(
        "FOREIGN KEY ({}){}{}{}{}{}",
        column_list(table, &key.columns),
        clause(" REFERENCES ", parent, ""),
        when(key.options.match_full, " MATCH FULL"),
        clause(" ON UPDATE ", on_update, ""),
        clause(" ON DELETE ", on_delete, ""),
        clause(" (", [column_list(table, &cleared)], ")"),
    )
}

/// Implements `pg_get_triggerdef`.
pub(crate) fn trigger(reader: &Reader<'_>, entry: &TriggerEntry<'_>, pretty: bool) -> Option<String> {
    use TriggerEvent::{Delete, Insert, Truncate, Update};
    let table = entry.table;
    let name = &entry.relation_name;
    let trigger = entry.trigger;
    let columns =
        trigger.columns.iter().filter_map(|id| reader.catalog.objects().column_name(table, *id)).map(quote_identifier);
    let columns = clause(" OF ", columns, "");
    let events = [Insert, Delete, Update, Truncate].into_iter().filter(|event| trigger.events.contains(event));
    let events: Vec<_> = events.map(|event| format!("{}{}", event.name(), when(event == Update, &columns))).collect();
    let timing = trigger.constraint.map_or("", |deferral| match deferral {
        Deferral::Never => " NOT DEFERRABLE INITIALLY IMMEDIATE",
        Deferral::Immediate => " DEFERRABLE INITIALLY IMMEDIATE",
        Deferral::Deferred => " DEFERRABLE INITIALLY DEFERRED",
    });
    let transition_tables = clause(" OLD TABLE AS ", trigger.old_table.as_deref().map(quote_identifier), "")
        + clause(" NEW TABLE AS ", trigger.new_table.as_deref().map(quote_identifier), "").as_str();
    Some(format!(
        "CREATE {}TRIGGER {} {} {} ON {}{}{timing}{} FOR EACH {}{} {}",
        when(trigger.constraint.is_some(), "CONSTRAINT "),
        quote_identifier(trigger.declared_name()),
        trigger.timing.name(),
        events.join(" OR "),
        if pretty { reader.relation(name) } else { reader.qualified(name) },
        clause(" FROM ", trigger.referenced_table.and_then(|id| reader.relation_by_oid(id.0)), ""),
        clause(" REFERENCING", [transition_tables], ""),
        if trigger.for_each_row { "ROW" } else { "STATEMENT" },
        clause(" WHEN (", trigger_condition(reader, table, trigger, pretty), ")"),
        trigger_action(reader, trigger)?,
    ))
}

pub(crate) fn trigger_condition(
    reader: &Reader<'_>,
    table: RelationId,
    trigger: &Trigger,
    pretty: bool,
) -> Option<String> {
    Some(texts::show(reader, &ObjectId::Trigger(table, trigger.name.clone()), trigger.condition.as_ref()?, pretty))
}

pub(crate) fn trigger_action(reader: &Reader<'_>, trigger: &Trigger) -> Option<String> {
    let function = match &trigger.function {
        TriggerFunction::Routine(id) => reader.defined_function(id.0)?,
        TriggerFunction::BuiltIn(name) => build::name(name),
    };
    Some(format!("EXECUTE FUNCTION {function}({})", commas(trigger.arguments.iter().map(|text| build::string(text)))))
}
