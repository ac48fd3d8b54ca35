//! Binds the generated columns and the index expressions of a stored table.
//!
//! Invariant: bounds refer to a hidden column by its position in the stored row, plus the number of visible columns.

use crate::system::definitions::is_embedded;
use atoll_model::{
    Catalog, ColumnId, Deferral, HiddenValue, Index, IndexKey, KeyEncoding, KeySource, Result, SORT_KEY_VERSION, Table,
};
use atoll_sql::algebra::{self, ColumnDefault, Computed, ComputedIndex, ComputedKey, KeySearch};
use atoll_sql::bind::{Context, RowUsage, row_expression};
use atoll_sql::functions::index_terms::TermKind;
use atoll_sql::syntax::tree::{Expr, ExprKind};
use atoll_sql::syntax::{build, parse_expression};
use atoll_sql::types::Type;
use std::sync::Arc;

use crate::datums;

/// A table whose expressions are being bound.
pub(super) struct ComputedBinder<'a> {
    pub(super) context: Context<'a>,
    pub(super) catalog: &'a Catalog,
    pub(super) table: &'a Table,
    pub(super) row: Arc<algebra::Table>,
}

impl ComputedBinder<'_> {
    pub(super) fn bind(&self) -> Computed {
        self.try_bind()
            .unwrap_or_else(|error| Computed { error: Some(error.without_position()), ..self.row.computed.clone() })
    }

    fn try_bind(&self) -> Result<Computed> {
        let mut generated = Vec::new();
        for (index, column) in self.row.columns.iter().enumerate() {
            if let Some(ColumnDefault::Generated(syntax)) = &column.default {
                generated.push((index, self.expression(syntax, RowUsage::Generated(index))?));
            }
        }
        let mut partition_keys = Vec::new();
        for (position, column) in self.table.columns.iter().enumerate() {
            if let Some(text) = column.key_expression() {
                partition_keys.push((position, self.expression(&parse_expression(text)?, RowUsage::IndexKey)?));
            }
        }
        let indexes =
            self.table.indexes.iter().filter(|index| !index.hidden.is_empty() && !self.table.is_shadow_index(index.id));
        Ok(Computed {
            generated,
            partition_keys,
            indexes: indexes.map(|index| self.index(index)).collect::<Result<_>>()?,
            collated_keys: self.row.computed.collated_keys.clone(),
            error: None,
        })
    }

    fn expression(&self, syntax: &Expr, usage: RowUsage) -> Result<algebra::Expr> {
        row_expression(self.context, &self.row, syntax, usage).map(|(expr, _)| expr)
    }

    pub(super) fn index(&self, index: &Index) -> Result<ComputedIndex> {
        let definition = index.declared();
        let predicate = definition.predicate.as_deref().map(parse_expression).transpose()?;
        let keys = definition.keys.iter().enumerate().map(|(nth, key)| self.key(index, nth, key));
        let conditions = match predicate.as_ref().map(|own| &own.kind) {
            Some(ExprKind::And(operands)) => operands.as_slice(),
            _ => predicate.as_slice(),
        };
        let fragment = self.table.fragments.position_of(&self.row.name);
        let has_all_rows = self.table.partition_member(&index.name).is_some_and(|own| own.guards == conditions.len())
            && self.table.applies_to(&index.name, fragment);
        let bind = |syntax: &Expr| self.expression(syntax, RowUsage::IndexPredicate);
        let predicate = predicate.as_ref().map(bind).transpose()?;
        let scan_predicate = match fragment.map_or(0, |position| self.table.satisfied_guards(index, position)) {
            0 => predicate.clone(),
            guards if guards == conditions.len() => None,
            guards => Some(bind(&build::and(conditions.iter().skip(guards).cloned()))?),
        };
        Ok(ComputedIndex {
            has_all_rows,
            name: index.name.as_str().into(),
            keys: keys.collect::<Result<_>>()?,
            predicate,
            scan_predicate,
            member: self.number(index, HiddenValue::Member).filter(|_| !index.invalid),
            is_exclusion: definition.is_exclusion(),
            is_deferred: definition.deferral == Deferral::Deferred,
        })
    }

    fn key(&self, index: &Index, nth: usize, key: &IndexKey) -> Result<ComputedKey> {
        let column = |id: &ColumnId| self.table.columns.iter().find(|column| column.id == *id);
        let mut syntax = match &key.source {
            KeySource::Column(id) => build::column(column(id).map_or("", |column| column.name.as_str())),
            KeySource::Expression { text, .. } => parse_expression(text)?,
        };
        if key.encoding == KeyEncoding::DefaultOrder
            && let Some(locale) =
                self.catalog.databases().default_order(self.catalog.schemas().database_of(self.table.name.schema()))
        {
            syntax = atoll_call("collation_key", vec![syntax, build::string(locale), build::boolean(true)]);
        }
        let expr = self.expression(&syntax, RowUsage::IndexKey)?;
        let search = match key.encoding {
            _ if index.invalid => None,
            encoding if encoding.has_terms() => {
                let number = self.number(index, HiddenValue::Terms);
                number.filter(|_| is_embedded(self.catalog, self.table)).map(KeySearch::Terms)
            }
            KeyEncoding::Graph => self.number(index, HiddenValue::Vector).map(KeySearch::Graph),
            _ if key.operator.as_deref().is_some_and(|operator| operator != "=") => None,
            KeyEncoding::Value if key.column().and_then(column).is_some_and(is_searchable) => {
                expr.as_column().map(|column| KeySearch::Ordered(column.index()))
            }
            KeyEncoding::SortKey | KeyEncoding::DefaultOrder => {
                self.number(index, HiddenValue::SortKey(nth)).map(KeySearch::Ordered)
            }
            _ => None,
        };
        let collation_key =
            (key.encoding == KeyEncoding::CollationKey).then(|| atoll_call("equality_key", vec![syntax]));
        let collation_key = collation_key.map(|syntax| self.expression(&syntax, RowUsage::IndexKey)).transpose()?;
        let terms = index.hidden_column(HiddenValue::Terms).and_then(|_| term_kind(key, &expr.ty));
        Ok(ComputedKey { expr, collation_key, search: search.unwrap_or(KeySearch::None), terms })
    }

    fn number(&self, index: &Index, content: HiddenValue) -> Option<usize> {
        Some(self.row.columns.len() + self.table.position(index.hidden_column(content)?)?)
    }
}

/// Returns true if the hidden columns of an index were computed from ICU sort keys of another version.
pub fn has_other_sort_keys(index: &Index, computed: &Computed) -> bool {
    index.sort_key_version != SORT_KEY_VERSION && computed.index(&index.name).is_some_and(uses_sort_keys)
}

/// Returns true if the hidden values of an index depend on the sort keys of ICU.
pub(super) fn uses_sort_keys(index: &ComputedIndex) -> bool {
    let mut is_sort_key = |expr: &algebra::Expr| {
        matches!(&expr.kind, algebra::ExprKind::Call(call)
            if matches!(call.function.implementation, "collation_key" | "field_collation_key"))
    };
    let keys = index.keys.iter().map(|key| key.collation_key.as_ref().unwrap_or(&key.expr));
    keys.chain(&index.predicate).any(|expr| expr.any(&mut is_sort_key))
}

/// Returns the terms of a key in an index that has terms.
fn term_kind(key: &IndexKey, ty: &Type) -> Option<TermKind> {
    let is_range = ty.subtype().is_some() || ty.range().is_some();
    match key.encoding {
        KeyEncoding::Terms => Some(TermKind::Items),
        KeyEncoding::Cells => Some(TermKind::Cells),
        KeyEncoding::SearchableIntervals if is_range => Some(TermKind::Cells),
        KeyEncoding::SearchableIntervals if ty.element().is_some() => Some(TermKind::Items),
        KeyEncoding::SearchableIntervals | KeyEncoding::SortTerm => Some(TermKind::SortKey),
        KeyEncoding::Value | KeyEncoding::SortKey if key.operator.as_deref() == Some("=") => Some(TermKind::SortKey),
        _ => None,
    }
}

/// Builds a call of a function in the schema `atoll`.
fn atoll_call(function: &str, arguments: Vec<Expr>) -> Expr {
    let mut expr = build::call(function, arguments);
    if let ExprKind::Call(call) = &mut expr.kind {
        call.name.qualifiers.push(crate::catalogs::ATOLL.into());
    }
    expr
}

/// Returns true if an index on a column finds the values that SQL finds equal.
pub(crate) fn is_searchable(column: &atoll_model::Column) -> bool {
    datums::is_searchable(&column.ty) && column.has_stored_equality()
}
