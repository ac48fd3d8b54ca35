//! Binds the expressions of an index without a catalog, so that sites can [derive](derived_values) its hidden values.

use super::computed::{ComputedBinder, uses_sort_keys};
use super::tables::input_table;
use crate::user_types;
use atoll_model::{Catalog, Index, Result, Table, derived_values};
use atoll_sql::algebra::{self, Computed, ComputedIndex, ComputedKey, Expr};
use atoll_sql::bind::{Context, Extensions, Schema};
use atoll_sql::catalog::{Function, TypeId};
use atoll_sql::syntax::tree::Name;
use atoll_sql::types::Settings;
use std::sync::{Arc, LazyLock};

static EMPTY_CATALOG: LazyLock<Catalog> = LazyLock::new(Catalog::initial);

/// The objects that are built into PostgreSQL, and that need no session.
struct BuiltIns<'a>(&'a Settings);

impl Schema for BuiltIns<'_> {
    fn database(&self) -> &str {
        ""
    }

    fn search_path(&self) -> &[Name] {
        &[]
    }

    fn has_schema(&self, name: &str) -> bool {
        name == "pg_catalog"
    }

    fn table(&self, _: &str, _: &str) -> Result<Option<Arc<algebra::Table>>> {
        Ok(None)
    }

    fn has_session_function(&self, _: &Function) -> bool {
        false
    }

    fn definition_settings(&self) -> Option<&Settings> {
        Some(self.0)
    }

    fn extensions(&self) -> Option<&dyn Extensions> {
        None
    }
}

/// Binds an index over the visible columns of its table, and returns those too. `settings` are for its literals.
///
/// # Errors
/// Those of the binder, if the index needs an object of the catalog.
pub(crate) fn bind_index(
    table: &Table,
    index: &Index,
    settings: &Settings,
) -> Result<(Arc<algebra::Table>, ComputedIndex)> {
    let mut columns = Vec::new();
    for column in table.columns.iter().filter(|column| !column.hidden) {
        // No expression can use an empty name. The table has one too, because its whole row can change.
        columns.push(if derived_values::can_be_input(column) {
            (Name::from(&column.name), user_types::built_in_column_type(column)?)
        } else {
            (Name::from(""), TypeId::TEXT.into())
        });
    }
    let row = input_table("", columns);
    let context = Context { schema: &BuiltIns(settings), settings, text: "" };
    let bound = ComputedBinder { context, catalog: &EMPTY_CATALOG, table, row: row.clone() }.index(index)?;
    Ok((row, bound))
}

/// Returns true if an index means the same without the catalog as in `computed`, which writers evaluate.
pub fn is_derivable(table: &Table, index: &Index, computed: &Computed, settings: &Settings) -> bool {
    let (Some(real), Ok((_, detached))) = (computed.index(&index.name), bind_index(table, index, settings)) else {
        return false;
    };
    let is_same = |(real, own): (&ComputedKey, &ComputedKey)| {
        real.expr == own.expr && real.collation_key == own.collation_key && real.terms == own.terms
    };
    let mut expressions = real.keys.iter().map(|key| &key.expr).chain(&real.predicate);
    real.predicate == detached.predicate
        && real.keys.iter().zip(&detached.keys).all(is_same)
        && !expressions.any(Expr::may_wait)
        && !uses_sort_keys(real)
}
