//! References to columns and to whole rows.

use super::suggestion::with_similar_column;
use super::{constructor, indirection, variables};
use crate::algebra::{ColumnId, Conversion, Expr, ExprKind, Test};
use crate::bind::binder::{Binder, error_at};
use crate::bind::queries::query::Target;
use crate::bind::scope::{Item, Visibility};
use crate::bind::typing::type_name;
use crate::bind::{annotations, lenient};
use crate::syntax::tree::{Name, Position};
use crate::types::Datum;
use atoll_model::{Cause, Error, ErrorKind, Result};

/// Binds the name of a column or a variable.
pub(super) fn column(b: &mut Binder<'_>, names: &[Name], position: Position) -> Result<Expr> {
    variables::or_column(b, names, position, table_column)
}

/// Binds `a`, `t.a`, `schema.t.a` or `database.schema.t.a`.
fn table_column(b: &mut Binder<'_>, names: &[Name], position: Position) -> Result<Expr> {
    let (name, qualifiers) = names.split_last().ok_or_else(|| Error::internal("a column reference is empty"))?;
    let missing =
        |name: String| error_at(position, ErrorKind::UndefinedColumn, format!("column {name} does not exist"));
    let Some(table) = qualifiers.last() else {
        if let Some(column) = b.scopes.column(name, position)? {
            return Ok(b.read(column, position));
        }
        if let Some(oid) = super::system_column::table_oid(b, None, name, position)? {
            return Ok(oid);
        }
        if let Some(address) = super::row_address::bind(b, None, name, position)? {
            return Ok(address);
        }
        if let Some(item) = b.scopes.item(None, name, position)?.cloned() {
            return row_of_item(b, &item, position);
        }
        if let Some(output) = lenient::output_column(b, name)? {
            return Ok(output);
        }
        if let Some(column) = super::system_column::of_catalog(b, None, name, position)? {
            return Ok(column);
        }
        return super::system_column::row_version(b, None, name, position)?.ok_or_else(|| {
            if name == "system_user" {
                return error_at(position, ErrorKind::NotSupported, "SYSTEM_USER is not supported");
            }
            let items = b.scopes.outwards().flat_map(|(_, scope)| scope.visible_items());
            with_similar_column(missing(format!("\"{name}\"")).because(Cause::UnknownColumn), name, items)
        });
    };
    let column = match item(b, qualifiers, position) {
        Ok(item) => item.column(name, position)?,
        Err(error) => Some(lenient::column_of_subquery(b, qualifiers, name).ok_or(error)?),
    };
    if let Some(column) = column {
        return Ok(b.read(column, position));
    }
    if let Some(oid) = super::system_column::table_oid(b, Some(item(b, qualifiers, position)?.clone()), name, position)?
    {
        return Ok(oid);
    }
    if let Some(address) = super::row_address::bind(b, Some(table), name, position)? {
        return Ok(address);
    }
    let named = item(b, qualifiers, position)?.clone();
    if let Some(column) = super::system_column::of_catalog(b, Some(named.clone()), name, position)? {
        return Ok(column);
    }
    if let Some(version) = super::system_column::row_version(b, Some(named), name, position)? {
        return Ok(version);
    }
    let row = whole_row(b, qualifiers, position)?;
    indirection::as_function(b, row, name)?.ok_or_else(|| {
        with_similar_column(missing(format!("{table}.{name}")), name, item(b, qualifiers, position).into_iter())
    })
}

/// Finds the item that `qualifiers` name.
fn item<'b>(b: &'b Binder<'_>, qualifiers: &[Name], position: Position) -> Result<&'b Item> {
    let (name, qualifiers) =
        qualifiers.split_last().ok_or_else(|| error_at(position, ErrorKind::Syntax, "\"*\" is not allowed here"))?;
    let schema = type_name::schema_of(b.schema, qualifiers, name, position)?;
    b.scopes.item(schema, name, position)?.ok_or_else(|| b.scopes.missing_item(name, position))
}

/// Binds `t.*` where it stands for one row value.
pub(super) fn whole_row(b: &mut Binder<'_>, qualifiers: &[Name], position: Position) -> Result<Expr> {
    if let Some(record) = variables::record(b, qualifiers, position) {
        return Ok(record);
    }
    let item = item(b, qualifiers, position)?.clone();
    row_of_item(b, &item, position)
}

fn row_of_item(b: &mut Binder<'_>, item: &Item, position: Position) -> Result<Expr> {
    let mut fields = targets(b, item.star_columns(), position);
    if item.scalar {
        return Ok(fields.remove(0).expr);
    }
    let mut row = constructor::named_row(fields, position)?;
    if let Some(own_type) = item.row_source.as_ref().map(|table| table.row_type()).filter(|ty| *ty != row.ty) {
        let aliased_type = std::mem::replace(&mut row.ty, own_type);
        if aliased_type.row.as_ref().map(|own| &own.fields) != row.ty.row.as_ref().map(|own| &own.fields) {
            row = Expr::new(ExprKind::Convert(Conversion::Relabel, Box::new(row)), aliased_type, position);
        }
    }
    Ok(match item.presence {
        Some(presence) => unless_null(b.columns.reference(presence, position), row),
        None => row,
    })
}

/// Returns an expression that is NULL if `guard` is, and otherwise `value`.
pub(crate) fn unless_null(guard: Expr, value: Expr) -> Expr {
    let ty = value.ty.clone();
    let position = value.position;
    let branch = (guard.test(Test::Null), Expr::constant(Datum::Null, ty.clone()));
    Expr::new(ExprKind::Case(vec![branch], Box::new(value)), ty, position)
}

/// Expands `*` or `t.*` into columns.
pub(super) fn star(b: &mut Binder<'_>, qualifiers: &[Name], position: Position) -> Result<Vec<Target>> {
    if let Some(record) = variables::record(b, qualifiers, position) {
        return indirection::all_fields(b, &record);
    }
    annotations::star(b, position);
    let columns = if qualifiers.is_empty() {
        let items = &b.scopes.current().items;
        let mut visible =
            items.iter().filter(|item| item.unqualified && item.visibility == Visibility::Everywhere).peekable();
        if visible.peek().is_none() {
            return Err(error_at(position, ErrorKind::Syntax, "SELECT * with no tables specified is not valid"));
        }
        visible.flat_map(Item::star_columns).cloned().collect()
    } else {
        item(b, qualifiers, position)?.star_columns().to_vec()
    };
    Ok(targets(b, &columns, position))
}

/// Returns references to the given columns.
pub(crate) fn targets(b: &mut Binder<'_>, columns: &[(Name, ColumnId)], position: Position) -> Vec<Target> {
    columns.iter().map(|(name, column)| Target { name: name.clone(), expr: b.read(*column, position) }).collect()
}
