//! The FROM clause, and its tables, views and subqueries.
//!
//! Invariant: while FROM is bound, its earlier items are visible only to LATERAL items.

use super::query::{self, Projection};
use super::{from_functions, join, with};
use crate::algebra::{ColumnId, Expr, JoinKind, Relation, RowLock, Sample, Scan, Table};
use crate::bind::binder::{Binder, error_at};
use crate::bind::clause::{self, Clause};
use crate::bind::scope::{self, Item, Visibility};
use crate::bind::typing::{coerce, type_name};
use crate::bind::{annotations, lenient, policies, rules};
use crate::catalog::TypeId;
use crate::syntax::tree::{self, Alias, FromItem, Name, TableReference};
use atoll_model::{ColumnMask, Error, ErrorKind, Result};
use std::collections::HashSet;
use std::sync::Arc;

/// A bound item of FROM.
pub(crate) struct Source {
    pub relation: Relation,
    /// The names that it offers. The last entry has all its columns, and earlier ones are the inputs of a join.
    pub items: Vec<Item>,
    pub locks: Vec<RowLock>,
}

impl Source {
    pub fn new(relation: Relation, item: Item) -> Self {
        Source { relation, items: vec![item], locks: Vec::new() }
    }
}

/// Binds a list of items and makes them visible. Returns their product with `first`, and the requested row locks.
pub(crate) fn list(b: &mut Binder<'_>, first: Option<Relation>, list: &[FromItem]) -> Result<(Relation, Vec<RowLock>)> {
    b.nested(list.len(), |b| {
        let mut relation = first;
        let mut locks = Vec::new();
        for syntax in list {
            let mut source = item(b, syntax)?;
            let items = &mut b.scopes.current().items;
            scope::check_distinct_names(items, &source.items)?;
            items.extend(source.items.into_iter().map(|item| Item { visibility: Visibility::Lateral, ..item }));
            locks.append(&mut source.locks);
            relation = Some(match relation {
                Some(left) => combine(left, JoinKind::Inner, source.relation, Expr::conjunction(Vec::new())),
                None => source.relation,
            });
        }
        b.scopes.current().items.iter_mut().for_each(|item| item.visibility = Visibility::Everywhere);
        Ok((relation.unwrap_or_default(), locks))
    })
}

/// Joins two relations, laterally if the right one reads the left one's columns.
pub(crate) fn combine(left: Relation, kind: JoinKind, right: Relation, condition: Expr) -> Relation {
    let mut read = HashSet::new();
    right.walk_exprs(&mut |expr| expr.for_each_column(&mut |column| read.extend([column])));
    let lateral = !read.is_empty() && left.columns().iter().any(|column| read.contains(column));
    left.join(kind, right, condition, lateral)
}

pub(super) fn item(b: &mut Binder<'_>, syntax: &FromItem) -> Result<Source> {
    b.nested(1, |b| match syntax {
        FromItem::Table { table, alias, sample } => named(b, table, alias.as_ref(), sample.as_deref()),
        FromItem::Subquery { query, alias, lateral } => {
            let name = alias.as_ref().map(|alias| &alias.name);
            let lock = b.scopes.current().locks.for_item(name);
            let Projection { relation, columns, locks } =
                laterally(b, *lateral, |b| query::bind(b, query, lock))?.project(b)?;
            let item = declare(b, Item::new(None, columns), alias.as_ref())?;
            Ok(Source { relation, items: vec![item], locks })
        }
        FromItem::Functions(functions) => match lenient::user_table(b, functions)? {
            Some(name) => named(b, &TableReference { name, only: false }, functions.alias.as_ref(), None),
            None => from_functions::bind(b, functions),
        },
        FromItem::Join(join) => join::bind(b, join),
    })
}

/// Runs `bind`, with the earlier items of FROM visible if `lateral` is true.
pub(crate) fn laterally<T>(b: &mut Binder<'_>, lateral: bool, bind: impl FnOnce(&mut Binder<'_>) -> T) -> T {
    b.scopes.current().in_lateral = lateral;
    let result = bind(b);
    b.scopes.current().in_lateral = false;
    result
}

/// Applies an alias to an item, and makes its columns belong to the current query.
pub(crate) fn declare(b: &mut Binder<'_>, mut item: Item, alias: Option<&Alias>) -> Result<Item> {
    b.scopes.current().declared.extend(item.name.clone());
    if let Some(alias) = alias {
        let available = item.star_columns().len();
        let given = alias.columns.len();
        if given > available {
            let message =
                format!("table \"{}\" has {available} columns available but {given} columns specified", alias.name);
            return Err(Error::new(ErrorKind::InvalidColumnReference, message));
        }
        item.columns.iter_mut().zip(&alias.columns).for_each(|((name, _), alias)| *name = alias.clone());
        (item.name, item.table) = (Some(alias.name.clone()), None);
        b.scopes.current().declared.push(alias.name.clone());
    }
    for (name, column) in &item.columns {
        let info = b.columns.info_mut(*column);
        info.level = b.scopes.level();
        if let Some(item) = &item.name {
            info.label = Some((item.clone(), name.clone()));
        }
    }
    Ok(item)
}

/// Binds a name in FROM: a common table, a view or a table.
fn named(
    b: &mut Binder<'_>,
    reference: &TableReference,
    alias: Option<&Alias>,
    sample: Option<&tree::TableSample>,
) -> Result<Source> {
    let name = &reference.name;
    let visible_name = alias.map_or(&name.name, |alias| &alias.name);
    let mut stored_access = None;
    let mut source = match with::reference(b, name)?.or_else(|| rules::transition_table(b, name)) {
        Some(source) => {
            b.scopes.current().locks.check_unlockable(visible_name, "a WITH query")?;
            source
        }
        None => {
            let schema = type_name::schema_of(b.schema, &name.qualifiers, &name.name, name.position)?;
            let input = b.schema.input().filter(|input| {
                !rules::is_in_definition(b)
                    && input.name == name.name
                    && schema.is_none_or(|schema| input.schema == schema)
            });
            let table = input.cloned().map_or_else(|| type_name::table(b.schema, name), Ok)?;
            let table = b.with_system_columns(table);
            annotations::table(b, name.position, &table);
            let access = b.new_access(&table);
            b.accesses[access].select = Some(Default::default());
            stored_access = Some(access);
            stored(b, &table, access, visible_name)?
        }
    };
    if let Some(sample) = sample {
        let Relation::Scan(scan) = &mut source.relation else {
            let message = "TABLESAMPLE clause can only be applied to tables and materialized views";
            return Err(error_at(name.position, ErrorKind::NotSupported, message));
        };
        scan.sample = Some(laterally(b, true, |b| bind_sample(b, sample))?);
    }
    if let Some(access) = stored_access {
        policies::restrict_query(b, access, &mut source.relation)?;
        source.relation = source.relation.filter(rules::own_rows(b, &b.accesses[access].table, reference.only));
    }
    source.items = source.items.into_iter().map(|item| declare(b, item, alias)).collect::<Result<_>>()?;
    Ok(source)
}

/// Binds a scan of a table, or the query of a view.
pub(crate) fn stored(b: &mut Binder<'_>, table: &Arc<Table>, access: usize, visible_name: &Name) -> Result<Source> {
    let lock = b.scopes.current().locks.for_item(Some(visible_name));
    if lock.is_some() {
        b.accesses[access].update = Some(Default::default());
    }
    let Some(definition) = &table.view else {
        let table = &b.system_times.scanned(table, lock)?;
        let (scan, item) = scan(b, table, access);
        let locks = lock.map(|lock| RowLock {
            table: Arc::clone(table),
            row_id: scan.row_id,
            strength: lock.strength,
            wait: lock.wait,
        });
        return Ok(Source {
            relation: Relation::Scan(Box::new(Scan { alias: Some(visible_name.clone()), ..scan })),
            items: vec![item],
            locks: locks.into_iter().collect(),
        });
    };
    b.accesses[access].is_barrier = rules::view_options(b, table).is_some_and(|options| options.security_barrier);
    let enclosing = b.view.replace(Arc::clone(table));
    let projection = b.in_definition(|b| query::bind(b, definition, lock)?.project(b));
    b.view = enclosing;
    let Projection { relation, columns, locks } = projection?;
    let columns: Vec<ColumnId> = columns.into_iter().map(|(_, column)| column).collect();
    if !columns.iter().map(|column| b.columns.info(*column).ty.id).eq(table.columns.iter().map(|column| column.ty.id)) {
        return Err(Error::internal(format!("the query of view \"{}\" does not match its columns", table.name)));
    }
    Ok(Source { relation, items: vec![table_item(b, table, Some(access), &columns)], locks })
}

/// Returns new columns for a row of `table`.
pub(crate) fn new_row(b: &mut Binder<'_>, table: &Table) -> Vec<ColumnId> {
    table.columns.iter().map(|column| b.new_column(column.ty.clone())).collect()
}

/// Returns the item for columns that hold a row of `table`. Reads of them are recorded in `access`.
pub(crate) fn table_item(b: &mut Binder<'_>, table: &Arc<Table>, access: Option<usize>, columns: &[ColumnId]) -> Item {
    for (index, column) in columns.iter().enumerate() {
        let info = b.columns.info_mut(*column);
        (info.origin, info.access) = (Some((Arc::clone(table), index)), access);
    }
    let names = table.listed(table.without_version(&table.columns)).map(|column| column.name.clone());
    let named = names.zip(table.listed(columns).copied());
    Item {
        table: Some(Arc::clone(table)),
        row_source: Some(Arc::clone(table)),
        row_version: columns.last().copied().filter(|_| table.has_row_version()),
        ..Item::new(Some(table.name.clone()), named.collect())
    }
}

pub(crate) fn scan(b: &mut Binder<'_>, table: &Arc<Table>, access: usize) -> (Scan, Item) {
    let columns = new_row(b, table);
    let row_id = b.new_column(TypeId::BYTEA);
    if let Some(key) = table.unique_keys.iter().find(|key| key.primary) {
        let key = key.columns.iter().map(|index| columns[*index]).collect();
        b.scopes.current().aggregates.primary_keys.push((key, columns.clone()));
    }
    let is_stored = b.schema.rules().is_some_and(|rules| rules.is_stored(table));
    let item = Item { row_id: is_stored.then_some(row_id), ..table_item(b, table, Some(access), &columns) };
    let read = (0..columns.len()).collect();
    (
        Scan {
            table: Arc::clone(table),
            alias: None,
            columns,
            row_id,
            sample: None,
            read,
            needed: ColumnMask::ALL,
            identifies_rows: true,
            paths: Vec::new(),
            part_index: None,
            filter_only: Vec::new(),
            hashed_rows: None,
            rows_per_run: None,
            implied: Vec::new(),
        },
        item,
    )
}

/// Binds TABLESAMPLE. Both methods choose each row independently, because tables have no pages.
fn bind_sample(b: &mut Binder<'_>, sample: &tree::TableSample) -> Result<Sample> {
    let method = &sample.method;
    if !type_name::is_built_in(b.schema, method)? || !matches!(&*method.name, "system" | "bernoulli") {
        let message = format!("tablesample method {} does not exist", method.name);
        return Err(error_at(method.position, ErrorKind::UndefinedObject, message));
    }
    let [percent] = sample.arguments.as_slice() else {
        let message = format!("tablesample method {} requires 1 argument, not {}", method.name, sample.arguments.len());
        return Err(error_at(method.position, ErrorKind::InvalidSampleArgument, message));
    };
    let mut argument = |syntax, ty, construct| {
        let expr = clause::bind_in(b, Clause::FromFunction, syntax)?;
        from_functions::reject_set_calls(&expr)?;
        coerce::to_required(b, expr, ty, construct)
    };
    let percent = argument(percent, TypeId::FLOAT4, "TABLESAMPLE")?;
    let seed = sample.repeatable.as_ref().map(|seed| argument(seed, TypeId::FLOAT8, "REPEATABLE")).transpose()?;
    Ok(Sample { percent, seed })
}
