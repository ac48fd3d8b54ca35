//! Binds the expressions of an index without a catalog, so that sites can [derive](derived_values) its hidden values.

use super::computed::{ComputedBinder, uses_sort_keys};
use super::tables::input_table;
use crate::catalogs::ATOLL;
use crate::user_types;
use atoll_model::{Catalog, Index, Result, Table, derived_values};
use atoll_sql::algebra::{self, Computed, ComputedIndex, ComputedKey, Expr, ExprKind};
use atoll_sql::bind::{Context, Extensions, Schema};
use atoll_sql::catalog::{Function, TypeId};
use atoll_sql::syntax::tree::Name;
use atoll_sql::types::{Collation, Datum, Settings};
use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

static EMPTY_CATALOG: LazyLock<Catalog> = LazyLock::new(Catalog::initial);

/// The objects that are built into PostgreSQL, and that need no session.
struct BuiltIns<'a> {
    settings: &'a Settings,
    /// Stands for the collations of the database and of all columns.
    collation: Option<Collation>,
}

impl Schema for BuiltIns<'_> {
    fn database(&self) -> &str {
        ""
    }

    fn search_path(&self) -> &[Name] {
        &[]
    }

    fn has_schema(&self, name: &str) -> bool {
        // A key with COLLATE inside its expression calls `atoll.equality_key`.
        name == "pg_catalog" || name == ATOLL
    }

    fn table(&self, _: &str, _: &str) -> Result<Option<Arc<algebra::Table>>> {
        Ok(None)
    }

    fn has_session_function(&self, _: &Function) -> bool {
        false
    }

    fn definition_settings(&self) -> Option<&Settings> {
        Some(self.settings)
    }

    fn default_collation(&self) -> Option<Collation> {
        self.collation.clone()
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
    let collation = index.case_locale.as_deref().and_then(case_mapping_collation);
    let context = Context { schema: &BuiltIns { settings, collation }, settings, text: "" };
    let bound = ComputedBinder { context, catalog: &EMPTY_CATALOG, table, row: row.clone() }.index(index)?;
    Ok((row, bound))
}

/// Returns a default collation that maps case as a locale does, but compares bytewise.
fn case_mapping_collation(locale: &str) -> Option<Collation> {
    Some(Collation { case_locale: Some(locale.into()), ..Collation::named("default")? })
}

/// Returns an index with the [`Index::case_locale`] by which it means the same without the catalog as in `computed`,
/// which writers evaluate. Returns `None` if sites cannot derive its hidden values.
pub fn derivable_form(table: &Table, index: &Index, computed: &Computed, settings: &Settings) -> Option<Index> {
    let real = computed.index(&index.name)?;
    // A release with other sort keys could not compute the old ones, so it could not remove the entries of a row.
    if uses_sort_keys(real) || expressions(real).any(Expr::may_wait) {
        return None;
    }
    let mut locales = vec![None];
    // A copy of a row keeps the marker of its terms, but the index of its new table would lack the locale.
    if index.is_btree() {
        locales.extend(case_locales(real).into_iter().map(Some));
    }
    let mut forms = locales.into_iter().map(|case_locale| Index { case_locale, ..index.clone() });
    forms.find(|form| bind_index(table, form, settings).is_ok_and(|(_, own)| has_same_expressions(real, &own)))
}

fn has_same_expressions(real: &ComputedIndex, detached: &ComputedIndex) -> bool {
    let is_same = |(real, own): (&ComputedKey, &ComputedKey)| {
        real.expr == own.expr && real.collation_key == own.collation_key && real.terms == own.terms
    };
    real.predicate == detached.predicate && real.keys.iter().zip(&detached.keys).all(is_same)
}

/// Returns the locales by which the expressions of an index map case.
fn case_locales(index: &ComputedIndex) -> BTreeSet<String> {
    let mut locales = BTreeSet::new();
    for expr in expressions(index) {
        expr.walk(&mut |part| {
            if let ExprKind::Call(call) = &part.kind
                && call.function.implementation == "change_case"
                && let Some(Datum::Text(locale)) = call.arguments[1].as_constant()
            {
                locales.insert(locale.as_str().to_owned());
            }
        });
    }
    locales
}

fn expressions(index: &ComputedIndex) -> impl Iterator<Item = &Expr> {
    index.keys.iter().map(|key| &key.expr).chain(&index.predicate)
}
