//! Binds the indexes and constraints of a single partition.
//!
//! Invariant: all fragments of a table have the same definition. An index or CHECK constraint of one fragment is
//! therefore stored with the table, behind *guards*: conditions that test the fragment's bounds. Those of a default
//! partition test the bounds of its siblings, and are [renewed](renewed_guards) whenever a sibling comes or goes.

use crate::ddl::clauses::validation;
use crate::ddl::names::column_names;
use crate::ddl::table_parts::index;
use crate::ddl::{Binder, BoundDdl, DdlStep, object, table_name, undefined_table};
use atoll_model::{
    Catalog, CatalogCommand, Column, Error, ErrorKind, FragmentBounds, Fragmentation, IndexDefinition, NewIndex,
    ObjectId, PartitionMember, RangeBound, Result, SqlType, Table, TableChange, Value, choose_name, compare_bounds,
};
use atoll_ports::session::Notice;
use atoll_query::schema::DEFINITION_SETTINGS;
use atoll_query::{datums, user_types};
use atoll_sql::syntax::tree::{CreateIndex, Expr, ExprKind, IsTest, QualifiedName};
use atoll_sql::syntax::{build, parse_expression};

/// Binds CREATE INDEX on a table or fragment.
pub(crate) fn create_index(binder: &Binder<'_>, create: &CreateIndex) -> Result<BoundDdl> {
    let fragment = binder.relation_name(&create.table.name)?;
    let Some((table, _)) = binder.catalog.fragment(&fragment) else { return index::create_index(binder, create) };
    let mut on_table = create.clone();
    on_table.table.name = table_name(binder.catalog, &table.name);
    let mut bound = index::create_index(binder, &on_table)?;
    for step in std::mem::take(&mut bound.steps) {
        if let DdlStep::Apply(CatalogCommand::CreateIndex { index, .. }) = step {
            let index = NewIndex { name: create.name.as_deref().map(str::to_owned), ..index };
            validation::with_stored_path(binder, |binder| add_index(binder, table, &fragment, index, &mut bound))?;
        }
    }
    Ok(bound)
}

/// Adds an index to one fragment, unless it inherits an equal one.
pub(super) fn add_index(
    binder: &Binder<'_>,
    table: &Table,
    fragment: &str,
    mut index: NewIndex,
    bound: &mut BoundDdl,
) -> Result<()> {
    index::bind(binder, table, &mut index)?;
    let mut definition = index.declared();
    let is_plain = !definition.unique && !definition.is_exclusion();
    // A mere index can be dropped, so it replaces a constraint only in a fragment that cannot have its own.
    let needs_constraint = index.constraint && guards(binder.catalog, table, fragment).is_ok();
    if let Some(name) = inherited_index(table, fragment, &definition, needs_constraint) {
        let message = format!("index \"{name}\" already covers partition \"{fragment}\", skipping");
        // A partition has only one primary key, so that is the inherited one.
        if is_plain || (definition.primary && table.is_primary_key(name)) {
            bound.notice("00000", message);
        } else {
            let detail = format!("If \"{name}\" is dropped, the partition will accept conflicting rows.");
            bound.notices.push(Notice::new("WARNING", "01000", message).detail(detail));
        }
        return Ok(());
    }
    // Several fragments can each have a primary key, so the member records it.
    let is_primary = std::mem::take(&mut definition.primary);
    if is_primary && has_own_primary_key(table, fragment) {
        let message = format!("multiple primary keys for table \"{fragment}\" are not allowed");
        return Err(Error::new(ErrorKind::InvalidTableDefinition, message));
    }
    let has_one_key = table.without_shards().fragmentation_positions().len() == 1;
    let guards = match guards(binder.catalog, table, fragment) {
        // Without guards, the index also covers the other fragments. That changes no result.
        Err(_) if is_plain => vec![],
        // Queries would rarely imply the guards on several columns, and so could not use the index.
        Ok(_) if is_plain && !has_one_key => vec![],
        // Nor would they imply those of a default partition.
        Ok(_) if is_plain && table.is_in_default_partition(fragment) => vec![],
        // Nor those that compare addresses as text.
        Ok(_) if is_plain && has_inet_ranges(table) => vec![],
        other => other?,
    };
    let count = guards.len();
    let own = definition.predicate.as_deref().map(parse_expression).transpose()?;
    if count > 0 {
        definition.predicate = Some(build::and(guards.into_iter().chain(own)).to_string());
    }
    let is_taken = |name: &str| binder.catalog.names().contains_key(&table.name.sibling(name));
    let (columns, label) = match (is_primary, index.constraint) {
        (true, _) => (String::new(), "pkey"),
        (false, true) => (index.columns.join("_"), "key"),
        (false, false) => (index.columns.join("_"), "idx"),
    };
    let name = index.name.unwrap_or_else(|| choose_name(fragment, &columns, label, is_taken));
    let index = NewIndex::declare(Some(name.clone()), definition, index.constraint);
    validation::with_stored_path(binder, |binder| index::add(binder, table, index, bound))?;
    let member = PartitionMember { name, fragment: fragment.to_owned(), guards: count, is_primary };
    bound.alter(table, TableChange::AddPartitionMember(member));
    Ok(())
}

fn has_inet_ranges(table: &Table) -> bool {
    let ranges = table.partition_keys().filter(|key| matches!(key, Fragmentation::Range(_)));
    ranges.flat_map(|key| table.key_positions_of(key)).any(|position| table.columns[position].ty == SqlType::Inet)
}

fn has_own_primary_key(table: &Table, fragment: &str) -> bool {
    let mut members = table.partition_members.iter().filter(|own| own.is_primary && own.fragment == fragment);
    members.any(|own| table.declared_indexes().any(|index| index.name == own.name) && table.is_primary_key(&own.name))
}

/// Returns an index with this definition that a fragment inherits.
fn inherited_index<'t>(
    table: &'t Table,
    fragment: &str,
    definition: &IndexDefinition<String>,
    needs_constraint: bool,
) -> Option<&'t String> {
    let indexes = table.declared_indexes().filter(|own| !own.invalid && (own.constraint || !needs_constraint));
    let mut names = table.primary_key.iter().chain(indexes.map(|own| &own.name));
    let is_equal = |own: IndexDefinition<String>| IndexDefinition { primary: definition.primary, ..own } == *definition;
    names.find(|name| inherits(table, fragment, name) && is_equal(definition_of(table, name)))
}

/// Returns true if an index or constraint applies to the parent of a fragment.
fn inherits(table: &Table, fragment: &str, member: &str) -> bool {
    table.applies_to(member, table.fragments.position_of(fragment).and_then(|own| table.fragments.parent(own)))
}

/// Returns the definition of a secondary index without its guards, or else that of the primary key.
pub(super) fn definition_of(table: &Table, name: &str) -> IndexDefinition<String> {
    let Some(index) = table.declared_indexes().find(|index| index.name == name) else {
        return IndexDefinition::plain(&column_names(table, &table.key), true);
    };
    let mut definition = table.new_index(index).declared();
    definition.predicate = definition.predicate.and_then(|text| without_guards(table, name, &text));
    definition
}

/// Removes the guards from the condition of an index or constraint. Returns `None` if nothing else remains.
pub(super) fn without_guards(table: &Table, name: &str, condition: &str) -> Option<String> {
    let Some(member) = table.partition_member(name).filter(|member| member.guards > 0) else {
        return Some(condition.to_owned());
    };
    let (mut operands, join): (_, fn(Vec<Expr>) -> ExprKind) = match parse_expression(condition).ok()?.kind {
        ExprKind::And(operands) => (operands, ExprKind::And),
        ExprKind::Or(operands) => (operands, ExprKind::Or),
        _ => return None,
    };
    operands.drain(..member.guards.min(operands.len()));
    let rest = if operands.len() > 1 { join(operands).into() } else { operands.pop()? };
    Some(rest.to_string())
}

/// Binds ALTER INDEX … ATTACH PARTITION. The table's index already covers the fragment, so it replaces the `child`.
pub(super) fn attach_index(table: &Table, parent: &str, child: &str, bound: &mut BoundDdl) -> Result<()> {
    // The child was not stored if the table already had an equal index.
    let Some(index) = table.declared_indexes().find(|index| index.name == child) else { return Ok(()) };
    if table.partition_member(child).is_none_or(|member| !inherits(table, &member.fragment, parent))
        || definition_of(table, child) != definition_of(table, parent)
    {
        let message = format!("cannot attach index \"{child}\" as a partition of index \"{parent}\"");
        return Err(
            Error::new(ErrorKind::InvalidObjectDefinition, message).detail("The index definitions do not match.")
        );
    }
    if index.constraint {
        let change = TableChange::DropConstraint { name: child.to_owned() };
        bound.replace(CatalogCommand::AlterTable { table: table.name.clone(), change });
    } else {
        bound.replace(CatalogCommand::DropIndex { name: table.name.sibling(child) });
    }
    Ok(())
}

/// Like [`attach_index`], for a `parent` that is not stored. That is normal for the index of a partitioned fragment,
/// because an equal index of its table replaces it.
pub(super) fn attach_to_merged_index(
    binder: &Binder<'_>,
    parent: &QualifiedName,
    child: &QualifiedName,
    bound: &mut BoundDdl,
) -> Result<()> {
    let catalog = binder.catalog;
    let missing = || undefined_table(&parent.name);
    if binder.find_relation(child)?.is_none() {
        let schemas = binder.schemas_for(parent)?;
        let mut nested = catalog.tables().values().filter(|table| table.has_subpartitions());
        return if nested.any(|table| schemas.contains(&table.name.schema())) { Ok(()) } else { Err(missing()) };
    }
    let index = object::relation(binder, child)?;
    object::check_owner(binder, &index)?;
    let ObjectId::Index(id, name) = &index else { return Err(missing()) };
    let table = catalog.tables().get(id).filter(|table| table.has_subpartitions()).ok_or_else(missing)?;
    let member = table.partition_member(name).ok_or_else(missing)?;
    let inherited = inherited_index(table, &member.fragment, &definition_of(table, name), false).ok_or_else(missing)?;
    attach_index(table, inherited, name, bound)
}

/// Records that a CHECK constraint or a foreign key belongs to a fragment.
pub(super) fn assign(table: &Table, fragment: &str, name: &str, guards: usize, bound: &mut BoundDdl) {
    let member = PartitionMember { name: name.to_owned(), fragment: fragment.to_owned(), guards, is_primary: false };
    bound.alter(table, TableChange::AddPartitionMember(member));
}

/// Returns the name under which a constraint is stored. It gets a prefix if another fragment uses the same name.
/// [`object::stored_constraint`] relies on the form of that name.
pub(super) fn stored_name(table: &Table, fragment: Option<&str>, name: String) -> String {
    match fragment.zip(table.partition_member(&name)) {
        Some((own, other)) if other.fragment != own => {
            choose_name(own, &name, "part", |name| table.has_constraint(name))
        }
        _ => name,
    }
}

/// Returns the stored name of a constraint that moves to a fragment. It gets a prefix if any constraint has its name.
pub(super) fn free_name(table: &Table, fragment: &str, name: &str) -> String {
    let is_taken = |name: &str| table.has_constraint(name);
    if is_taken(name) { choose_name(fragment, name, "part", is_taken) } else { name.to_owned() }
}

/// Restricts the condition of a CHECK constraint to `fragment`, with `count` guards. Only the first one tests
/// the bounds.
pub(super) fn guard_check(
    catalog: &Catalog,
    table: &Table,
    fragment: Option<&str>,
    count: usize,
    condition: String,
) -> Result<String> {
    let Some(fragment) = fragment else { return Ok(condition) };
    let operand = Box::new(build::and(guards(catalog, table, fragment)?));
    let mut operands = vec![Expr::from(ExprKind::Is { operand, test: IsTest::True, negated: true })];
    operands.resize(count, build::boolean(false));
    operands.push(parse_expression(&condition)?);
    Ok(Expr::from(ExprKind::Or(operands)).to_string())
}

/// Returns conditions that together hold for exactly the rows of a fragment. None of them is an AND or an OR.
pub(super) fn guards(catalog: &Catalog, table: &Table, fragment: &str) -> Result<Vec<Expr>> {
    let mut all = vec![];
    for position in
        table.fragments.ancestors(table.fragments.position_of(fragment).ok_or_else(|| undefined_table(fragment))?)
    {
        all.extend(own_guards(catalog, table, position)?);
    }
    Ok(all)
}

/// Returns the guards that distinguish a fragment from the other partitions of its parent.
fn own_guards(catalog: &Catalog, table: &Table, position: usize) -> Result<Vec<Expr>> {
    let key = table.partition_key(table.fragments.parent(position));
    let keys: Vec<_> = table.key_positions_of(key).into_iter().map(|at| &table.columns[at]).collect();
    let fragment = &table.fragments[position];
    if *fragment.bounds.own() != FragmentBounds::Default {
        return bounds_guards(catalog, &keys, fragment.bounds.own(), &fragment.name);
    }
    let mut alternatives = vec![];
    for bounds in sibling_bounds(table, position) {
        alternatives.push(build::and(bounds_guards(catalog, &keys, &bounds, &fragment.name)?));
    }
    let is_in_sibling = match alternatives.len() {
        0 => return Ok(vec![build::boolean(true)]),
        1 => alternatives.remove(0),
        _ => Expr::from(ExprKind::Or(alternatives)),
    };
    Ok(vec![ExprKind::Is { operand: Box::new(is_in_sibling), test: IsTest::True, negated: true }.into()])
}

/// Returns the bounds of a default partition's siblings. Lists and adjacent ranges are merged, because each write to
/// the table evaluates the guard.
fn sibling_bounds(table: &Table, position: usize) -> Vec<FragmentBounds> {
    let mut values: Vec<Value> = vec![];
    let mut ranges: Vec<(&Vec<RangeBound>, &Vec<RangeBound>)> = vec![];
    for sibling in table.fragments.children(table.fragments.parent(position)) {
        match table.fragments[sibling].bounds.own() {
            FragmentBounds::List(own) => values.extend(own.iter().cloned()),
            FragmentBounds::Range { from, to } => ranges.push((from, to)),
            _ => {}
        }
    }
    ranges.sort_by(|a, b| compare_bounds(a.0, b.0));
    let mut merged: Vec<FragmentBounds> = vec![];
    for (from, to) in ranges {
        match merged.last_mut() {
            Some(FragmentBounds::Range { to: end, .. }) if *end == *from => end.clone_from(to),
            _ => merged.push(FragmentBounds::Range { from: from.clone(), to: to.clone() }),
        }
    }
    if !values.is_empty() {
        merged.push(FragmentBounds::List(values));
    }
    merged
}

/// Returns the command that updates the guards of default partitions, if `command` has added or removed a partition.
/// `before` and `after` are the catalogs around it.
///
/// No stored row changes its entries: the rows of a removed partition are gone, and the default partition has none
/// within the bounds of a new one.
pub(crate) fn renewed_guards(
    before: &Catalog,
    after: &Catalog,
    command: &CatalogCommand,
) -> Result<Option<CatalogCommand>> {
    let changed = match command {
        CatalogCommand::CreateFragment { table, .. }
        | CatalogCommand::AlterTable { table, change: TableChange::DetachFragment(_) } => before.table(table),
        CatalogCommand::DropFragment { name } => before.fragment(name).map(|(table, _)| table),
        _ => None,
    };
    let Some(table) = changed.and_then(|table| after.tables().get(&table.id)) else { return Ok(None) };
    let mut replacements = vec![];
    for member in table.default_partition_members() {
        let name = &member.name;
        let fragment = member.fragment.as_str();
        if let Some(check) = table.checks.iter().find(|check| check.name == *name) {
            let condition = without_guards(table, name, &check.expression).unwrap_or_default();
            let text = guard_check(after, table, Some(fragment), member.guards, condition)?;
            replacements.push((ObjectId::Constraint(table.id, name.clone()), vec![text]));
        } else if let Some(index) = table.indexes.iter().find(|index| index.name == *name) {
            // The predicate is the last of the texts.
            let mut texts: Vec<String> = index.expressions().cloned().collect();
            let own = texts.pop().and_then(|predicate| without_guards(table, name, &predicate));
            let own = own.as_deref().map(parse_expression).transpose()?;
            texts.push(build::and(guards(after, table, fragment)?.into_iter().chain(own)).to_string());
            replacements.push((ObjectId::Index(table.id, name.clone()), texts));
        }
    }
    Ok((!replacements.is_empty()).then_some(CatalogCommand::ReplaceTexts(replacements)))
}

/// Returns the guards for list or range bounds. `fragment` is the name in the error for other bounds.
fn bounds_guards(catalog: &Catalog, keys: &[&Column], bounds: &FragmentBounds, fragment: &str) -> Result<Vec<Expr>> {
    match (bounds, keys) {
        (FragmentBounds::List(values), [key]) => {
            let operand = key_value(key)?;
            let column = || operand.clone();
            let listed = values.iter().filter(|value| !value.is_null());
            let list: Vec<_> = listed.map(|value| literal(catalog, key, value)).collect::<Result<_>>()?;
            let is_listed =
                Expr::from(ExprKind::InList { operand: Box::new(column()), list: list.clone(), negated: false });
            Ok(vec![match &list[..] {
                [] => build::is_null(column()),
                _ if list.len() < values.len() => {
                    ExprKind::Is { operand: Box::new(is_listed), test: IsTest::False, negated: true }.into()
                }
                [only] => build::binary(column(), "=", only.clone()),
                _ => is_listed,
            }])
        }
        (FragmentBounds::Range { from, to }, [_, later @ ..]) => {
            let mut all =
                vec![range_guard(catalog, keys, from, [">=", ">"])?, range_guard(catalog, keys, to, ["<", "<="])?];
            // No range holds a key with a NULL, but a comparison of rows stops at the first difference.
            for key in later {
                all.push(build::is_not_null(key_value(key)?));
            }
            Ok(all)
        }
        _ => Err(Error::unsupported(format!(
            "fragment \"{fragment}\" cannot have its own CHECK, NOT NULL or unique constraint"
        ))
        .detail("This requires list or range partitioning.")),
    }
}

/// Compares the key with the values of a bound that precede its first MINVALUE or MAXVALUE. The second operator applies
/// before MAXVALUE, where the bound follows all keys that begin with these values.
fn range_guard(catalog: &Catalog, keys: &[&Column], bound: &[RangeBound], operators: [&str; 2]) -> Result<Expr> {
    let mut columns = vec![];
    let mut values = vec![];
    for (key, part) in keys.iter().zip(bound) {
        let RangeBound::Value(value) = part else { break };
        columns.push(ordered_key_value(key)?);
        values.push(literal(catalog, key, value)?);
    }
    if values.is_empty() {
        return Ok(build::is_not_null(key_value(keys[0])?));
    }
    let operator = operators[usize::from(matches!(bound.get(values.len()), Some(RangeBound::Max)))];
    let operand = |mut fields: Vec<Expr>| match fields.len() {
        1 => fields.remove(0),
        _ => Expr::from(ExprKind::Row { fields, explicit: true }),
    };
    Ok(build::binary(operand(columns), operator, operand(values)))
}

/// Returns a value of a key that sorts as in the placement of rows.
///
/// An earlier release can have created ranges of `inet`, which place rows by their stored text. A string needs no
/// COLLATE, because the catalog accepts only a bytewise collation for a range key.
fn ordered_key_value(key: &Column) -> Result<Expr> {
    let value = key_value(key)?;
    if key.ty != SqlType::Inet {
        return Ok(value);
    }
    // A cast to `text` would add the prefix length to the address of a host.
    let text = build::call("abbrev", [value]);
    Ok(ExprKind::Collate { operand: Box::new(text), collation: Box::new(build::name("C")) }.into())
}

fn key_value(key: &Column) -> Result<Expr> {
    key.key_expression().map_or_else(|| Ok(build::column(&key.name)), parse_expression)
}

fn literal(catalog: &Catalog, key: &Column, value: &Value) -> Result<Expr> {
    let ty = user_types::column_type(catalog, key)?;
    datums::from_column(value.clone(), key, &ty).map(|value| build::string(&value.to_text(&DEFINITION_SETTINGS)))
}
