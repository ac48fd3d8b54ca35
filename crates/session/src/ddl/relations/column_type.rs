//! Binds ALTER COLUMN … TYPE.
//!
//! Invariant: all type changes of a statement read the same old row, and rewrite the table at most once. Afterwards,
//! every default, index and constraint on a changed column has been bound and validated for its new type.

use super::{rebinding, widening};
use crate::ddl::admin::dependents;
use crate::ddl::clauses::{collation, expression, types, validation};
use crate::ddl::steps::CatalogPreview;
use crate::ddl::table_parts::{column, index, rebuild, sequence};
use crate::ddl::{Binder, BoundDdl, CopyRole, object, table_name, undefined_table};
use atoll_model::{
    Catalog, Column, Error, ErrorKind, Fragmentation, Index, NewColumn, ObjectId, Result, SiteEngine, SqlType, Table,
    TableChange, Tag,
};
use atoll_query::schema::CatalogSchema;
use atoll_query::user_types::ColumnType;
use atoll_sql::bind::Schema as _;
use atoll_sql::catalog::{CastContext, TypeId};
use atoll_sql::syntax::tree::{Expr, ExprKind, Literal, QualifiedName, TypeName};
use atoll_sql::syntax::{build, parse_expression, parse_type, quote_identifier};
use atoll_sql::types::Type;
use std::collections::BTreeSet;

/// The new type of a column.
pub(crate) struct TypeChange {
    old: Column,
    new: NewColumn,
    ty: ColumnType,
    /// The new value, over the old row.
    value: Expr,
    /// True if the value is the column, or its cast to the new type.
    is_cast: bool,
    /// True if the statement only computes the values again.
    only_recomputes: bool,
    /// The text that replaces the default, if the new type would read the old text as another value.
    typed_default: Option<String>,
}

impl TypeChange {
    pub(crate) fn bind(
        binder: &Binder<'_>,
        table: &Table,
        name: &str,
        type_name: &TypeName,
        collate: Option<&QualifiedName>,
        using: Option<&Expr>,
    ) -> Result<Self> {
        let old = column::find(table, name)?.clone();
        let mut ty = types::column_type(binder, type_name)?;
        let mut new = NewColumn { collation: collation::resolve(binder, collate, ty.ty.id)?, ..ty.column(name) };
        if !table.can_hold_object_ids(binder.catalog, name) && types::store_names(binder, &mut new)?.is_some() {
            ty = ColumnType::plain(&new.ty)?;
        }
        let value = using.cloned().unwrap_or_else(|| build::column(name));
        let operand = match &value.kind {
            ExprKind::Cast { operand, target } if **target == *type_name => operand,
            _ => &value,
        };
        let is_cast = *operand == build::column(name);
        let mut change = TypeChange { old, new, ty, value, is_cast, only_recomputes: false, typed_default: None };
        if using.is_some() && change.old.expression.is_some() {
            let message = "cannot specify USING when altering type of generated column";
            return Err(Error::new(ErrorKind::InvalidTableDefinition, message));
        }
        change.check_value(binder, table, using.is_some())?;
        change.typed_default = change.bind_default(binder)?;
        Ok(change)
    }

    /// Gives the column its old collation instead of the default one.
    pub(super) fn keep_collation(&mut self) {
        self.new.collation.clone_from(&self.old.collation);
    }

    /// Returns the change that recomputes a column and keeps its type.
    pub(super) fn of_values(binder: &Binder<'_>, old: &Column, value: &Expr) -> Result<Self> {
        let ty = ColumnType::of(binder.catalog, &old.ty, old.declared)?;
        let new = rebuild::same_type(old);
        Ok(TypeChange {
            old: old.clone(),
            new,
            ty,
            value: value.clone(),
            is_cast: false,
            only_recomputes: true,
            typed_default: None,
        })
    }

    fn check_value(&self, binder: &Binder<'_>, table: &Table, has_using: bool) -> Result<()> {
        let row = binder.definitions.relation(&table.name)?.ok_or_else(|| undefined_table(&table.name))?;
        binder
            .plan(|context| context.transform(&row, &build::is_null(self.value.clone())))
            .map_err(Error::without_position)?;
        if matches!(self.value.kind, ExprKind::Literal(_)) {
            return binder.plan(|context| context.value(&self.value, &self.ty.ty)).map(drop);
        }
        let query = build::select([self.value.clone()], build::table(table_name(binder.catalog, &table.name)), None);
        let output = binder.statement(&query.into())?.output.unwrap_or_default();
        if output.iter().all(|given| is_assignable(binder, &given.ty, &self.ty.ty)) {
            return Ok(());
        }
        let name = &self.old.name;
        Err(if has_using {
            self.cannot_cast("result of USING clause for column").hint("You might need to add an explicit cast.")
        } else {
            let using = format!("USING {}::{}", quote_identifier(name), self.ty.ty);
            self.cannot_cast("column").hint(format!("You might need to specify \"{using}\"."))
        })
    }

    /// Checks the default against the new type. Returns its new text, if that must change.
    fn bind_default(&self, binder: &Binder<'_>) -> Result<Option<String>> {
        let Some(default) = &self.old.default else { return Ok(None) };
        let default = parse_expression(default)?;
        let typed = self.with_old_type(binder, &default)?;
        let bound = validation::with_stored_path(binder, |binder| {
            expression::bind_default(binder, &self.old.name, &self.ty, typed.as_ref().unwrap_or(&default))
        });
        let text = bound.map_err(|_| self.cannot_cast("default for column"))?;
        Ok(text.filter(|_| typed.is_some()))
    }

    /// Casts a string literal to the old type, unless the new type reads it alike. Without an assignment cast between
    /// the types, the literal stays as it is.
    fn with_old_type(&self, binder: &Binder<'_>, default: &Expr) -> Result<Option<Expr>> {
        if !matches!(default.kind, ExprKind::Literal(Literal::String(_))) {
            return Ok(None);
        }
        // Of all modifiers, only the fields of an interval decide what a literal means.
        let literal_type = |ty: &Type| if ty.id == TypeId::INTERVAL { ty.clone() } else { ty.without_modifier() };
        let old = literal_type(ColumnType::of(binder.catalog, &self.old.ty, self.old.declared)?.ty.base());
        let new = literal_type(self.ty.ty.base());
        let are_integers = self.old.ty.integer_limits().is_some() && self.new.ty.integer_limits().is_some();
        let is_string = matches!(old.id, TypeId::TEXT | TypeId::VARCHAR | TypeId::CITEXT);
        // A cast to a user-defined type would keep that type from being dropped.
        if old == new || are_integers || is_string || old.user.is_some() || !is_assignable(binder, &old, &new) {
            return Ok(None);
        }
        let target = Box::new(parse_type(&old.to_string())?);
        Ok(Some(ExprKind::Cast { operand: Box::new(default.clone()), target }.into()))
    }

    fn cannot_cast(&self, subject: &str) -> Error {
        let message =
            format!("{subject} \"{}\" cannot be cast automatically to type {}", self.old.name, self.ty.ty.name());
        Error::new(ErrorKind::DatatypeMismatch, message)
    }

    /// Returns true if each new value equals the old one.
    fn keeps_values(&self) -> bool {
        let old = &self.old.ty;
        let new = &self.new.ty;
        let are_integers = old.integer_limits().is_some() && new.integer_limits().is_some();
        self.is_cast && (are_integers || old.widens_to(new))
    }

    /// Checks that the rows that are stored with their parent rows in `table` stay with them.
    fn check_keeps_parents(&self, catalog: &Catalog, table: &Table) -> Result<()> {
        let places_rows = table.placement_positions().iter().any(|position| table.columns[*position].id == self.old.id);
        let child = catalog.tags().tables(Tag::DerivedFrom(table.id)).find(|child| match child.fragmentation {
            Fragmentation::Derived { parent, parent_column, direct: false, .. } => {
                parent == table.id && (places_rows || parent_column == self.old.id)
            }
            _ => false,
        });
        let Some(child) = child.filter(|_| !self.keeps_values()) else { return Ok(()) };
        let column = &self.old.name;
        let child = &child.name;
        Err(Error::unsupported(format!(
            "cannot convert column \"{column}\" because table \"{child}\" is co-located by it"
        ))
        .hint(format!("Use ALTER TABLE {child} SET (colocate_with = none) first.")))
    }

    /// Returns true if the stored values and index entries remain valid.
    fn keeps_storage(&self, binder: &Binder<'_>, table: &Table) -> bool {
        let catalog = binder.catalog;
        // An external database has its own copy of the type.
        let replicas = table.fragments.iter().flat_map(atoll_model::Fragment::all_replicas);
        let mut sites =
            replicas.flat_map(|site| catalog.sites().storage_sites(site)).filter_map(|id| catalog.sites().get(&id));
        let is_embedded = sites.all(|site| site.engine == SiteEngine::Embedded);
        let old = &self.old;
        let new = &self.new;
        let is_widened = || self.widens_integer() && widening::is_possible(binder, table, old);
        self.is_cast
            && old.declared.map(|declared| declared.ty) == new.declared.map(|declared| declared.ty)
            && old.collation == new.collation
            && (old.ty == new.ty || (is_embedded && (old.ty.widens_to(&new.ty) || is_widened())))
    }

    fn widens_integer(&self) -> bool {
        self.old.declared.is_none() && self.old.ty.is_narrower_integer_than(&self.new.ty)
    }

    /// Returns true for a change between `text` and `varchar`.
    fn swaps_string_type(&self) -> bool {
        matches!(
            (&self.old.ty, &self.new.ty),
            (SqlType::Text, SqlType::Varchar(_)) | (SqlType::Varchar(_), SqlType::Text)
        )
    }

    /// Returns true if only the catalog must change. `all` has the changes of the statement, and `swapped` is the table
    /// after those between string types.
    fn is_in_place(&self, binder: &Binder<'_>, table: &Table, swapped: &Table, all: &[TypeChange]) -> bool {
        // A change in place precedes the rewrite, whose USING clauses must still see the old type.
        let is_read = || {
            all.iter().any(|other| !other.is_cast && rebinding::may_read(binder, table, &other.value, &self.old.name))
        };
        let changes_index = || {
            let mut expressions = table.declared_indexes().flat_map(Index::expressions);
            expressions.any(|text| !rebinding::calls_same_functions(binder, table, swapped, text))
        };
        let needs_old_type = || (self.swaps_string_type() || self.widens_integer()) && is_read();
        let needs_new_entries = || self.swaps_string_type() && changes_index();
        self.keeps_storage(binder, table) && !needs_old_type() && !needs_new_entries()
    }

    /// Returns true if a dependent of the column must be validated again. `swapped` is the table after the changes
    /// between string types.
    fn can_violate(&self, binder: &Binder<'_>, table: &Table, swapped: &Table, dependent: &ObjectId) -> bool {
        let ObjectId::Constraint(id, name) = dependent else { return false };
        let keeps_storage = self.keeps_storage(binder, table);
        match table.checks.iter().find(|check| *id == table.id && check.name == *name) {
            Some(check) if keeps_storage && self.swaps_string_type() => {
                !rebinding::calls_same_functions(binder, table, swapped, &check.expression)
            }
            Some(check) if keeps_storage => {
                self.widens_integer() && !widening::ignores_width(&check.expression, &self.old.name)
            }
            Some(_) => true,
            None => {
                let is_plain = self.old.declared.is_none() && self.new.declared.is_none();
                !(keeps_storage || (is_plain && self.old.collation == self.new.collation && self.keeps_values()))
            }
        }
    }
}

/// Returns true if there is a built-in or user-defined assignment cast between two types.
fn is_assignable(binder: &Binder<'_>, source: &Type, target: &Type) -> bool {
    let schema = CatalogSchema::new(binder.definitions, binder.identity);
    let types = (source.base().oid(), target.base().oid());
    let mut casts = schema.user_operators().into_iter().flat_map(|defined| &defined.casts);
    casts.any(|cast| cast.types == types && cast.context <= CastContext::Assignment)
        || atoll_sql::bind::is_assignable(source, target)
}

/// Appends the steps for all type changes of a statement.
pub(super) fn apply(binder: &Binder<'_>, table: &Table, changes: &[TypeChange], bound: &mut BoundDdl) -> Result<()> {
    let swapped = with_new_types(table, changes.iter().filter(|change| change.swaps_string_type()));
    let mut affected = BTreeSet::new();
    for (position, change) in changes.iter().enumerate() {
        if changes[..position].iter().any(|other| other.old.id == change.old.id) {
            return Err(Error::unsupported(format!("cannot alter type of column \"{}\" twice", change.old.name)));
        }
        for dependent in dependents::of(binder, &ObjectId::Column(table.id, change.old.id)) {
            check_dependent(binder, change, &dependent)?;
            if change.can_violate(binder, table, &swapped, &dependent) {
                affected.insert(dependent);
            }
        }
    }
    let mut preview = CatalogPreview::new(binder, bound);
    for change in changes {
        sequence::follow_column_type(binder, table, &change.old, &change.new.ty, bound)?;
        if let Some(text) = &change.typed_default {
            let column = change.old.name.clone();
            bound.alter(table, TableChange::SetDefault { column, default: Some(text.clone()) });
        }
    }
    let (kept, rewritten): (Vec<_>, Vec<_>) =
        changes.iter().partition(|change| change.is_in_place(binder, table, &swapped, changes));
    kept.iter().for_each(|change| bound.alter(table, TableChange::SetType(change.new.clone())));
    if !rewritten.is_empty() {
        rewrite(binder, table, &rewritten, bound)?;
    } else if affected.is_empty() {
        return Ok(());
    }
    let catalog = preview.after(bound)?.catalog;
    for old in binder.catalog.placement().co_located_tables(table.id).iter().skip(1) {
        if catalog.tables().get(&old.id).is_some_and(|new| new.fragmentation != old.fragmentation) {
            let message =
                format!("table \"{}\" is no longer co-located, because its parent's key has another type", old.name);
            bound.warning("01000", message);
        }
    }
    for dependent in &affected {
        if let ObjectId::Constraint(id, name) = dependent
            && let Some(table) = catalog.tables().get(id).filter(|table| validation::is_valid(table, name))
        {
            bound.steps.extend(validation::constraint(catalog, table, name, catalog.security().owner_of(table.id))?);
        }
    }
    Ok(())
}

/// Appends the steps that copy the table with new values in some columns.
fn rewrite(binder: &Binder<'_>, table: &Table, rewritten: &[&TypeChange], bound: &mut BoundDdl) -> Result<()> {
    rewritten.iter().try_for_each(|change| change.check_keeps_parents(binder.catalog, table))?;
    let mut layout = rebuild::layout_of(table);
    layout.columns.extend(rewritten.iter().map(|change| change.new.clone()));
    let retyped = with_new_types(table, rewritten.iter().copied());
    validation::with_stored_path(binder, |binder| {
        layout.indexes.iter_mut().try_for_each(|index| index::bind(binder, &retyped, index))
    })?;
    let values: Vec<_> = rewritten.iter().map(|change| (change.old.name.clone(), change.value.clone())).collect();
    let role = if rewritten.iter().all(|change| change.is_cast) { CopyRole::Owner } else { CopyRole::Caller };
    rebuild::rebuild(binder, table, layout, &values, role, bound);
    Ok(())
}

/// Returns a copy of `table` in which the changed columns have their new types.
fn with_new_types<'c>(table: &Table, changes: impl Iterator<Item = &'c TypeChange>) -> Table {
    let mut retyped = table.clone();
    for TypeChange { old, new, .. } in changes {
        for column in retyped.columns.iter_mut().filter(|column| column.id == old.id) {
            (column.ty, column.declared, column.collation) = (new.ty.clone(), new.declared, new.collation.clone());
        }
    }
    retyped
}

/// Rejects a dependent that cannot be adapted to a new type.
fn check_dependent(binder: &Binder<'_>, change: &TypeChange, dependent: &ObjectId) -> Result<()> {
    let catalog = binder.catalog;
    let name = &change.old.name;
    let (usage, rule) = match dependent {
        ObjectId::Index(..) | ObjectId::Constraint(..) => return Ok(()),
        // A publication stays an obstacle: the changes that its slots have yet to read have the column's present ID.
        ObjectId::Relation(_) | ObjectId::Policy(..) | ObjectId::Routine(_) | ObjectId::Trigger(..)
            if change.only_recomputes =>
        {
            return Ok(());
        }
        ObjectId::Auxiliary(id) => {
            let statistics = catalog.auxiliaries().get(id).and_then(|object| object.statistics());
            let keeps_type = change.new.ty == change.old.ty && change.new.declared == change.old.declared;
            if keeps_type || (change.ty.ty.id.is_ordered() && statistics.is_some_and(|own| own.expressions.is_empty()))
            {
                return Ok(());
            }
            ("in a statistics object", "")
        }
        ObjectId::Relation(id) if catalog.sequences().contains_key(id) => return Ok(()),
        ObjectId::Column(id, generated) => {
            let Some(generated) = catalog.objects().column_name(*id, *generated) else {
                let message = format!("cannot alter column \"{name}\" because it is part of a partition key");
                return Err(Error::new(ErrorKind::InvalidTableDefinition, message));
            };
            return Err(Error::unsupported("cannot alter type of a column used by a generated column")
                .detail(format!("Column \"{name}\" is used by generated column \"{generated}\".")));
        }
        ObjectId::Relation(id) if !catalog.endpoints().contains_key(id) => ("by a view or rule", "rule _RETURN on "),
        ObjectId::Trigger(..) => ("in a trigger definition", ""),
        ObjectId::Policy(..) => ("in a policy definition", ""),
        ObjectId::PublicationMember(..) => ("by a publication WHERE clause", ""),
        ObjectId::Routine(_) => ("by a function or procedure", ""),
        _ => ("by an endpoint or consumer", ""),
    };
    Err(Error::unsupported(format!("cannot alter type of a column used {usage}"))
        .detail(format!("{rule}{} depends on column \"{name}\"", object::describe(binder, dependent))))
}
