//! The statements that create tables, topics, views and sequences.
//!
//! Invariant: whatever can refer to a later relation is left to [`complete`].

use super::placement::{self, clauses, placement};
use crate::catalogs::attributes::Attribute;
use crate::catalogs::class::Class;
use crate::catalogs::declare::list;
use crate::catalogs::dependencies::is_identity_sequence;
use crate::catalogs::rules;
use crate::catalogs::table::Context;
use crate::system::members::{ConstraintEntry, ConstraintKind, TableEntry, TriggerEntry};
use crate::system::partition_not_null;
use crate::system::print::{self, clause, commas, when};
use crate::system::reader::type_ref;
use atoll_model::table_options::TableOptions;
use atoll_model::{
    EVENT_AT, EVENT_ID, Generated, Index, MaterializedView, RelationId, Sequence, SqlType, Table, Topic,
};
use atoll_sql::syntax::quote_identifier;

/// In a column definition, these names hide the user-defined types that have them.
const SHORTHAND_TYPES: [&str; 8] =
    ["smallserial", "serial", "bigserial", "serial2", "serial4", "serial8", "counter", "text_set"];

/// Returns the statements that create a relation, with its partitions and indexes.
pub(super) fn create(cx: &Context<'_>, id: RelationId) -> Vec<String> {
    let catalog = cx.reader.catalog;
    let reader = cx.reader;
    if let Some(sequence) =
        catalog.sequences().get(&id).filter(|own| !is_identity_sequence(cx, id) && !is_serial(cx, own))
    {
        let name = reader.relation(&sequence.name);
        let options = sequence_options(sequence);
        return vec![format!("CREATE SEQUENCE {name} AS {}{options}", sequence.data_type())];
    }
    if let Some(view) = catalog.views().get(&id) {
        let class = Class::new(id, &view.name, 'v');
        let name = reader.relation(&view.name);
        let options = clause(" WITH (", class.options(catalog).iter().map(print::parameter), ")");
        let query = print::view(reader, id, true).unwrap_or_default();
        let defaults = Attribute::of(cx, &class).into_iter().filter_map(|column| {
            let value = column.default_expression(cx, &class)?;
            Some(format!("ALTER VIEW {name} ALTER {} SET DEFAULT {value}", quote_identifier(&column.name)))
        });
        return list(
            [format!("CREATE VIEW {name}{options} AS\n{}", query.trim_end_matches(';'))].into_iter().chain(defaults),
        );
    }
    let Some(table) = catalog.tables().get(&id) else { return vec![] };
    let mut all = match (catalog.topics().get(&id), catalog.materialized().get(&id)) {
        (Some(topic), _) => vec![topic_ddl(cx, table, topic)],
        (_, Some(view)) => {
            [vec![materialized_view_head(cx, table, view) + " WITH NO DATA"], placement::fragments(cx, table)].concat()
        }
        _ => [vec![create_table(cx, table)], placement::fragments(cx, table)].concat(),
    };
    let indexes = TableEntry::of(catalog, table).with_partitions().into_iter().flat_map(TableEntry::indexes);
    let declared =
        indexes.filter(|index| !index.is_constraint && index.parent.is_none() && index.unfinished().is_none());
    all.extend(declared.map(|index| print::index(reader, &index, true, false)));
    all
}

/// Returns the statements for a relation's remaining constraints, its triggers, its policies and its dependencies.
pub(super) fn complete(cx: &Context<'_>, id: RelationId) -> Vec<String> {
    let catalog = cx.reader.catalog;
    let reader = cx.reader;
    let mut all = vec![];
    let Some(name) = catalog.relation_name(id).map(|name| reader.relation(name)) else { return all };
    let owning_column = || {
        let sequence =
            catalog.sequences().get(&id).filter(|own| !is_identity_sequence(cx, id) && !is_serial(cx, own))?;
        let (table, column) = sequence.owned_by?;
        Some(format!(
            "{}.{}",
            reader.relation_by_oid(table.0)?,
            quote_identifier(catalog.objects().column_name(table, column)?)
        ))
    };
    all.extend(owning_column().map(|column| format!("ALTER SEQUENCE {name} OWNED BY {column}")));
    if let Some(table) = catalog.tables().get(&id).filter(|_| !catalog.topics().contains_key(&id)) {
        all.extend(TableEntry::of(catalog, table).with_partitions().into_iter().flat_map(|own| not_null(cx, own)));
        let constraints =
            TableEntry::of(catalog, table).with_partitions().into_iter().flat_map(TableEntry::constraints);
        for own in constraints.filter(|own| own.parent.is_none() && !is_inline(own)) {
            all.push(format!("ALTER TABLE {} ADD {}", reader.relation(&own.owner.name()), constraint(cx, &own)));
        }
        all.extend(global_parameters(cx, table));
        all.extend(policies(cx, table));
        all.extend(super::publications::identities(cx, table));
        let own = catalog.annotations().properties_of(id);
        all.extend(own.of_type.map(|ty| format!("ALTER TABLE {name} OF {}", reader.plain_type(type_ref(ty.0)))));
        all.extend(own.clustered_index.map(|key| format!("ALTER TABLE {name} CLUSTER ON {}", quote_identifier(&key))));
    }
    for entry in TriggerEntry::all(catalog, id).iter().filter(|entry| entry.parent.is_none()) {
        let name = reader.relation(&entry.relation_name);
        let trigger = entry.trigger;
        all.extend(print::trigger(reader, entry, true));
        let Some(action) = rules::firing_action(trigger.firing) else { continue };
        all.push(format!("ALTER TABLE {name} {action} TRIGGER {}", quote_identifier(trigger.declared_name())));
    }
    all.extend(super::access::extension_dependencies(cx, id));
    all
}

/// Returns the statements for the NOT NULL constraints that a partition has itself.
fn not_null(cx: &Context<'_>, entry: TableEntry<'_>) -> Vec<String> {
    let Some(partition) = entry.partition else { return vec![] };
    let constraints = partition_not_null::own_constraints(entry.table, &partition.name);
    list(constraints.into_iter().map(|(name, column)| {
        let relation = cx.reader.relation(&entry.name());
        let column = quote_identifier(&column);
        if name.starts_with(partition_not_null::UNNAMED) {
            format!("ALTER TABLE {relation} ALTER {column} SET NOT NULL")
        } else {
            format!("ALTER TABLE {relation} ADD CONSTRAINT {} NOT NULL {column}", quote_identifier(name))
        }
    }))
}

/// Returns the statements that make indexes global or keep them local, where the user has chosen.
fn global_parameters(cx: &Context<'_>, table: &Table) -> Vec<String> {
    let statement = |index: &Index| {
        let name = cx.reader.relation(&table.name.sibling(&index.name));
        Some(format!("ALTER INDEX {name} SET (global = {})", index.global_parameter()?))
    };
    table.declared_indexes().filter(|index| !index.invalid).filter_map(statement).collect()
}

fn policies(cx: &Context<'_>, table: &Table) -> Vec<String> {
    let Some(security) = cx.catalog.row_security().get(&table.id) else { return vec![] };
    let name = cx.reader.relation(&table.name);
    let switches = [(security.enabled, "ENABLE"), (security.forced, "FORCE")].into_iter().filter(|(is_on, _)| *is_on);
    let policies = security.policies.iter().map(|policy| {
        let (using, check) = rules::conditions(cx, table, policy);
        format!(
            "CREATE POLICY {} ON {name}{} FOR {}{}{}{}",
            quote_identifier(&policy.name),
            when(!policy.permissive, " AS RESTRICTIVE"),
            policy.command.name(),
            clause(" TO ", policy.roles.iter().map(|role| quote_identifier(role)), ""),
            clause(" USING (", using, ")"),
            clause(" WITH CHECK (", check, ")"),
        )
    });
    list(switches.map(|(_, action)| format!("ALTER TABLE {name} {action} ROW LEVEL SECURITY")).chain(policies))
}

fn is_inline(constraint: &ConstraintEntry<'_>) -> bool {
    constraint.owner.partition.is_none() && constraint.is_valid() && constraint.code() != 'f'
}

fn constraint(cx: &Context<'_>, constraint: &ConstraintEntry<'_>) -> String {
    format!("CONSTRAINT {} {}", quote_identifier(&constraint.name), print::constraint(cx.reader, constraint, true))
}

fn create_table(cx: &Context<'_>, table: &Table) -> String {
    let catalog = cx.reader.catalog;
    let entry = TableEntry::of(cx.catalog, table);
    let mut items = columns(cx, table, &[]);
    items.extend(entry.constraints().iter().filter(|own| is_inline(own)).map(|own| constraint(cx, own)));
    format!(
        "CREATE {}{}TABLE {} (\n    {}\n){}{}",
        when(catalog.schemas().is_temporary(table.name.schema()), "TEMPORARY "),
        when(catalog.unlogged().contains(&table.id), "UNLOGGED "),
        cx.reader.relation(&table.name),
        items.join(",\n    "),
        placement(
            catalog,
            table,
            list(catalog.annotations().storage_parameters(table.id).iter().map(print::parameter))
        ),
        table.fragments.first().filter(|_| !entry.is_partitioned()).map(placement::adoption).unwrap_or_default(),
    )
}

fn columns(cx: &Context<'_>, table: &Table, omitted: &[&str]) -> Vec<String> {
    let class = Class::of_table(TableEntry::of(cx.catalog, table));
    let columns = Attribute::of(cx, &class).into_iter().filter(|column| !omitted.contains(&column.name.as_str()));
    list(
        columns
            .map(|column| format!("{} {}", quote_identifier(&column.name), column_clauses(cx, table, &class, &column))),
    )
}

fn column_clauses(cx: &Context<'_>, table: &Table, class: &Class<'_>, column: &Attribute<'_>) -> String {
    let sequence = column.sequence().and_then(|id| cx.catalog.sequences().get(&id));
    let value = match (column.identity(cx.catalog), sequence) {
        (Some((_, kind)), Some(sequence)) => {
            let name = (!has_default_name(cx, sequence)).then(|| cx.reader.qualified(&sequence.name));
            let options = clause("SEQUENCE NAME ", name, "") + sequence_options(sequence).as_str();
            format!(" GENERATED {kind} AS IDENTITY{}", clause(" (", [options.trim_start()], ")"))
        }
        (None, Some(sequence)) if is_serial(cx, sequence) => {
            return column.ty.to_string().replace("integer", "int").replace("int", "serial");
        }
        _ if column.is_generated() => {
            clause(" GENERATED ALWAYS AS (", column.default_expression(cx, class), ") STORED")
        }
        (_, None) if cx.catalog.topics().contains_key(&table.id) => {
            clause(" DEFAULT ", column.stored.and_then(|stored| stored.default.as_ref()), "")
        }
        _ => clause(" DEFAULT ", column.default_expression(cx, class), ""),
    };
    let merge = table.leaderless().and_then(|options| options.merged.iter().find(|(id, _)| *id == column.id()));
    format!(
        "{}{}{}{value}",
        merge.map(|(_, merge)| merge.name().to_owned()).or_else(|| column_type(cx, column)).unwrap_or_default(),
        clause(" COLLATE ", column.collation.as_ref().and_then(|collation| cx.reader.collation(collation)), ""),
        when(column.is_required(), " NOT NULL"),
    )
}

fn column_type(cx: &Context<'_>, column: &Attribute<'_>) -> Option<String> {
    let ty = type_ref(column.ty.oid());
    let name = cx.reader.format_type(ty, Some(column.ty.own_modifier()))?;
    if SHORTHAND_TYPES.contains(&name.as_str()) {
        return Some(cx.reader.qualified(&cx.reader.defined_type(ty)?).to_string());
    }
    Some(name)
}

/// Returns the options that differ from those of a new ascending sequence, each after a space.
fn sequence_options(sequence: &Sequence) -> String {
    let limit = match sequence.data_type() {
        SqlType::Int2 => i16::MAX.into(),
        SqlType::Int4 => i32::MAX.into(),
        _ => i64::MAX,
    };
    let options = [
        ("INCREMENT", sequence.increment, 1),
        ("MINVALUE", sequence.min, 1),
        ("MAXVALUE", sequence.max, limit),
        ("START", sequence.start, sequence.min),
        ("CACHE", sequence.traits.cache.unwrap_or(1), 1),
    ];
    let given = options.iter().filter(|(_, value, default)| value != default || sequence.increment < 0);
    list(given.map(|(name, value, _)| format!(" {name} {value}"))).concat() + when(sequence.cycle, " CYCLE")
}

fn has_default_name(cx: &Context<'_>, sequence: &Sequence) -> bool {
    let owner = sequence
        .owned_by
        .and_then(|(id, column)| cx.catalog.relation_name(id).zip(cx.catalog.objects().column_name(id, column)));
    owner.is_some_and(|(table, column)| sequence.name == table.sibling(&format!("{table}_{column}_seq")))
}

/// Returns true if declaring the owning column as `serial` recreates the sequence.
pub(super) fn is_serial(cx: &Context<'_>, sequence: &Sequence) -> bool {
    let column = sequence
        .owned_by
        .and_then(|(table, id)| cx.catalog.tables().get(&table)?.columns.iter().find(|own| own.id == id));
    column.is_some_and(|own| {
        own.not_null && own.ty == sequence.data_type() && own.generated == Some(Generated::ByDefault(sequence.id))
    }) && has_default_name(cx, sequence)
        && sequence_options(sequence).is_empty()
}

/// Returns the sequences of a table's serial columns that need a statement of their own.
pub(super) fn sequences(cx: &Context<'_>, table: &Table) -> Vec<RelationId> {
    let columns = Attribute::of(cx, &Class::of_table(TableEntry::of(cx.catalog, table)));
    let sequences = columns.iter().filter_map(|column| cx.catalog.sequences().get(&column.sequence()?));
    list(sequences.filter(|own| !is_identity_sequence(cx, own.id) && !is_serial(cx, own)).map(|own| own.id))
}

/// Returns CREATE TOPIC and the statements for the topic's declared fragments. Expressions appear as they are stored.
pub(in crate::catalogs) fn topic_ddl(cx: &Context<'_>, table: &Table, topic: &Topic) -> String {
    let mut items = columns(cx, table, &[EVENT_ID, EVENT_AT]);
    let constraints = TableEntry::of(cx.catalog, table).constraints();
    items.extend(constraints.iter().filter(|own| own.code() != 'p').map(|own| match own.kind {
        ConstraintKind::Check(check) => {
            format!("CONSTRAINT {} CHECK ({})", quote_identifier(&check.name), check.expression)
        }
        _ => constraint(cx, own),
    }));
    let head = format!("CREATE TOPIC {} ({})", quote_identifier(&table.name), items.join(", "));
    let Some(broker) = &topic.broker else {
        let create = format!("{head}{}", placement(cx.catalog, table, vec![]));
        return [vec![create], placement::fragments(cx, table)].concat().join(";\n");
    };
    let options = TableOptions::of(cx.catalog, table).print(cx.catalog, quote_identifier);
    let key =
        (!broker.key.is_empty()).then(|| clause("HASH (", broker.key.iter().map(|name| quote_identifier(name)), ")"));
    format!("{head}{} TABLESPACE {}", clauses(key, &options), quote_identifier(&broker.site))
}

/// Returns CREATE MATERIALIZED VIEW and the statements for the view's declared fragments.
pub(in crate::catalogs) fn materialized_view_ddl(cx: &Context<'_>, table: &Table, view: &MaterializedView) -> String {
    let head = materialized_view_head(cx, table, view);
    let fragments = placement::fragments(cx, table);
    if view.as_of.is_some() && fragments.is_empty() {
        return head;
    }
    [vec![head + " WITH NO DATA"], fragments, list(refresh(cx, table.id))].concat().join(";\n")
}

fn materialized_view_head(cx: &Context<'_>, table: &Table, view: &MaterializedView) -> String {
    let name = cx.reader.relation(&table.name);
    let columns = commas(cx.catalog.objects().columns_of(table.id).into_iter().map(|(_, name)| quote_identifier(name)));
    let clauses = placement(cx.catalog, table, vec![]);
    format!("CREATE MATERIALIZED VIEW {name} ({columns}){clauses} AS {}", view.query)
}

/// Returns the statement that fills a relation, if it is a populated materialized view.
pub(super) fn refresh(cx: &Context<'_>, id: RelationId) -> Option<String> {
    let is_populated = cx.catalog.materialized().get(&id)?.as_of.is_some();
    let name = cx.reader.relation(cx.catalog.relation_name(id)?);
    is_populated.then(|| format!("REFRESH MATERIALIZED VIEW {name}"))
}
