//! Binds CREATE STATISTICS and ALTER STATISTICS.

use super::common::{define, member, owned};
use crate::ddl::clauses::stored;
use crate::ddl::table_parts::column;
use crate::ddl::{Binder, BoundDdl, object};
use atoll_model::{
    AuxiliaryDefinition, AuxiliaryKind, Error, ErrorKind, ObjectId, RelationName, Result, StatisticsObject, Table,
    choose_name,
};
use atoll_query::schema::CatalogSchema;
use atoll_sql::algebra::ExprKind;
use atoll_sql::bind::{Context, RowUsage, row_expression};
use atoll_sql::syntax::tree::{CreateStatistics, ObjectKind, QualifiedName};

const MAX_KEYS: usize = 8;
const MAX_TARGET: i32 = 10_000;

pub(super) fn create(binder: &Binder<'_>, create: &CreateStatistics) -> Result<BoundDdl> {
    const TAG: &str = "CREATE STATISTICS";
    let table = owned_table(binder, &create.table)?;
    let exists = |name: &RelationName| binder.catalog.auxiliaries().named(AuxiliaryKind::Statistics, name).is_some();
    let declared = create.name.as_ref().map(|name| binder.new_name(name)).transpose()?;
    if let Some(name) = declared.as_ref().filter(|name| create.if_not_exists && exists(name)) {
        return Ok(BoundDdl::skipped(TAG, "42710", format!("statistics object \"{name}\" already exists, skipping")));
    }
    let (mut statistics, key_names) = bind_keys(binder, table, create)?;
    statistics.kinds = kinds(create, &statistics)?;
    let name = match declared {
        Some(name) => name,
        None => {
            binder.check_create(table.name.schema())?;
            let is_taken = |name: &str| exists(&table.name.sibling(name));
            table.name.sibling(&choose_name(&table.name, &key_names.join("_"), "stat", is_taken))
        }
    };
    Ok(define(TAG, member(binder, &name, AuxiliaryDefinition::Statistics(statistics))))
}

fn owned_table<'a>(binder: &Binder<'a>, name: &QualifiedName) -> Result<&'a Table> {
    let catalog = binder.catalog;
    let relation = object::relation(binder, name)?;
    let table = match &relation {
        ObjectId::Fragment(..) => {
            return Err(
                Error::unsupported("a fragment has no statistics objects of its own").hint("Name its table instead.")
            );
        }
        ObjectId::Relation(id) => catalog.tables().get(id),
        _ => None,
    };
    let message = || format!("cannot define statistics for relation \"{}\"", name.name);
    let table = table.ok_or_else(|| Error::new(ErrorKind::WrongObjectType, message()))?;
    object::check_owner(binder, &relation)?;
    if catalog.schemas().is_temporary(table.name.schema()) {
        return Err(Error::unsupported(message()).detail("This operation is not supported for temporary tables."));
    }
    Ok(&**table)
}

/// Returns the object without its kinds, and the parts of its default name.
fn bind_keys(binder: &Binder<'_>, table: &Table, create: &CreateStatistics) -> Result<(StatisticsObject, Vec<String>)> {
    if create.keys.len() > MAX_KEYS {
        let message = format!("cannot have more than {MAX_KEYS} columns in statistics");
        return Err(Error::new(ErrorKind::TooManyColumns, message));
    }
    let row = binder.definitions.relation(&table.name)?.ok_or_else(|| crate::ddl::undefined_table(&table.name))?;
    let schema = CatalogSchema::new(binder.definitions, binder.identity);
    let context = Context { schema: &schema, settings: &binder.settings()?, text: binder.text };
    let duplicate =
        |what: &str| Error::new(ErrorKind::DuplicateColumn, format!("duplicate {what} in statistics definition"));
    let mut columns = vec![];
    let mut expressions = vec![];
    let mut names = vec![];
    for key in &create.keys {
        let (bound, _) = row_expression(context, &row, key, RowUsage::IndexKey)?;
        if !bound.ty.id.is_ordered() {
            let message = format!("type {} cannot be used in statistics", bound.ty.name());
            return Err(Error::unsupported(message).detail("It has no default btree operator class."));
        }
        if let ExprKind::Column(read) = &bound.kind {
            let system = || Error::unsupported("statistics creation on system columns is not supported");
            let column = column::visible(table).nth(read.index()).ok_or_else(system)?;
            if columns.contains(&column.id) {
                return Err(duplicate("column name"));
            }
            columns.push(column.id);
            names.push(column.name.clone());
        } else {
            let text = stored::expression(binder, key, std::slice::from_ref(&row), None)?;
            if expressions.contains(&text) {
                return Err(duplicate("expression"));
            }
            expressions.push(text);
            names.push("expr".to_owned());
        }
    }
    columns.sort_by_key(|column| table.position(*column));
    Ok((StatisticsObject { table: table.id, columns, expressions, kinds: String::new(), target: -1 }, names))
}

/// Returns the letters of `pg_statistic_ext.stxkind`.
fn kinds(create: &CreateStatistics, statistics: &StatisticsObject) -> Result<String> {
    let is_single = create.keys.len() == 1;
    if let Some(unknown) =
        create.kinds.iter().find(|kind| StatisticsObject::KINDS.iter().all(|own| own.0 != kind.as_str()))
    {
        return Err(Error::new(ErrorKind::Syntax, format!("unrecognized statistics kind \"{unknown}\"")));
    }
    if is_single && statistics.expressions.is_empty() {
        return Err(Error::new(ErrorKind::InvalidObjectDefinition, "extended statistics require at least 2 columns"));
    }
    if is_single && !create.kinds.is_empty() {
        return Err(Error::unsupported(
            "when building statistics on a single expression, statistics kinds may not be specified",
        ));
    }
    let is_chosen = |name: &str| !is_single && (create.kinds.is_empty() || create.kinds.iter().any(|own| own == name));
    let letters = StatisticsObject::KINDS.into_iter().filter(|(name, _)| is_chosen(name)).map(|(_, letter)| letter);
    Ok(letters.chain((!statistics.expressions.is_empty()).then_some('e')).collect())
}

pub(super) fn set_target(binder: &Binder<'_>, name: &QualifiedName, if_exists: bool, target: i32) -> Result<BoundDdl> {
    const TAG: &str = "ALTER STATISTICS";
    if target < -1 {
        return Err(Error::invalid_value(format!("statistics target {target} is too low")));
    }
    let mut object = match owned(binder, ObjectKind::Statistics, name) {
        Err(error) if if_exists && object::is_missing(&error) => {
            return Ok(BoundDdl::skipped(TAG, "00000", format!("{}, skipping", error.message())));
        }
        other => other?,
    };
    if let AuxiliaryDefinition::Statistics(statistics) = &mut object.definition {
        statistics.target = target.min(MAX_TARGET);
    }
    let mut bound = define(TAG, object);
    if target > MAX_TARGET {
        bound.warning("22023", format!("lowering statistics target to {MAX_TARGET}"));
    }
    Ok(bound)
}
