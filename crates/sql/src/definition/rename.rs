//! Replaces the names in a resolved definition.
//!
//! Invariant: [`Names`] is asked about every object that the definition depends on. Where a new name cannot be used,
//! as in USING, an alias keeps the old one.

use atoll_model::Result;
use std::collections::HashSet;

use super::labels::Labels;
use super::{Resolved, Tree, explicit, literals};
use crate::algebra::Table;
use crate::bind::{Annotations, ColumnReference};
use crate::syntax::tree::{
    Alias, Expr, ExprKind, FromItem, Identifier, Literal, Name, PathStep, Position, QualifiedName, Query, Target,
    TargetTable, TypeName,
};
use crate::syntax::visit::{NameKind, Visitor, walk_expr, walk_query, walk_source};
use crate::types::{Settings, Type};

/// Chooses the names of the objects that a definition refers to. `None` keeps a name as it is written.
pub trait Names {
    /// Names a table or view. `is_hidden` tells which unqualified names would refer to a common table.
    fn table(&mut self, table: &Table, is_hidden: &dyn Fn(&str) -> bool) -> Option<QualifiedName>;
    /// Names the column of `table` that has the given index.
    fn column(&mut self, table: &Table, index: usize) -> Option<Name>;
    /// Notes that GROUP BY relies on a table's primary key.
    fn primary_key(&mut self, table: &Table);
    /// Names a type.
    fn ty(&mut self, ty: &Type) -> Option<TypeName>;
    /// Names the field of a composite type that has the given index.
    fn field(&mut self, ty: &Type, index: usize) -> Option<Name>;
    /// Names a function.
    fn function(&mut self, oid: u32) -> Option<QualifiedName>;
    /// Names an operator, given the OID of its function.
    fn operator(&mut self, symbol: &str, function: u32) -> Option<QualifiedName>;
    /// Names a collation.
    fn collation(&mut self, written: &QualifiedName) -> Option<QualifiedName>;
    /// Returns the text of a string literal that contains a name, such as a `regclass` value or an enum label.
    fn literal(&mut self, ty: &Type, text: &str) -> Option<String>;
}

/// Renames everything. If `qualifies` is true, the columns within queries are qualified.
pub(super) fn apply(resolved: Resolved, names: &mut dyn Names, qualifies: bool) -> Tree {
    let Resolved { mut tree, annotations, labels, rows } = resolved;
    for (table, index) in &annotations.merged {
        names.column(table, *index);
    }
    for (_, oid) in &annotations.user_operators {
        names.function(*oid);
    }
    annotations.keys.iter().for_each(|table| names.primary_key(table));
    let annotations = &annotations;
    let labels = &labels;
    tree.accept(&mut Renamer { annotations, labels, names, qualifies, has_one_row: rows == 1, renames: 0 });
    tree
}

struct Renamer<'a> {
    annotations: &'a Annotations,
    labels: &'a Labels,
    names: &'a mut dyn Names,
    qualifies: bool,
    /// True outside the subqueries of an expression over one row, where columns are never qualified.
    has_one_row: bool,
    /// The number of names that have changed so far.
    renames: usize,
}

impl Renamer<'_> {
    fn set(&mut self, name: &mut Name, new: Option<Name>) {
        if let Some(new) = new.filter(|new| new != name) {
            *name = new;
            self.renames += 1;
        }
    }

    fn is_merged(&self, table: &Table, index: usize) -> bool {
        self.annotations.merged.iter().any(|(other, column)| other.oid == table.oid && *column == index)
    }

    /// Returns the name that qualifies the columns of a table without an alias.
    fn item_name(&mut self, table: &Table) -> Name {
        let new = self.names.table(table, &|_| false).map(|name| name.name);
        new.filter(|new| !self.labels.items.contains(new)).unwrap_or_else(|| table.name.clone())
    }

    fn qualifier(&mut self, column: &ColumnReference) -> Option<Name> {
        match &column.origin {
            Some((table, _)) if column.is_unaliased => Some(self.item_name(table)),
            _ => column.item.clone(),
        }
    }

    fn column(&mut self, column: &ColumnReference, path: &mut Vec<Name>) {
        let (Some(mut name), renames) = (path.pop(), self.renames) else { return };
        let new = match (&column.origin, &column.field) {
            (Some((table, index)), _) => {
                let is_own_name = name == table.columns[*index].name && !self.is_merged(table, *index);
                self.names.column(table, *index).filter(|_| is_own_name)
            }
            (_, Some((ty, index))) => self.names.field(ty, *index),
            _ => None,
        };
        if !self.labels.column_aliases.contains(&(column.item.clone().unwrap_or_default(), name.clone())) {
            self.set(&mut name, new);
        }
        if self.has_one_row {
            path.clear();
        } else if (self.qualifies || !path.is_empty() || self.renames > renames)
            && let Some(qualifier) = self.qualifier(column)
        {
            *path = vec![qualifier];
        }
        path.push(name);
    }

    /// Renames the table in a reference to its whole row.
    fn whole_row(&mut self, first: &ColumnReference, path: &mut Vec<Name>) {
        if let Some(mut name) = first.item.clone().filter(|item| path.last() == Some(item)) {
            let new = self.qualifier(first);
            self.set(&mut name, new);
            *path = vec![name];
        }
    }

    /// Renames the fields in a path, and returns the type of the part that it selects.
    fn fields(&mut self, mut ty: Type, path: &mut [PathStep]) -> Option<Type> {
        for step in path {
            match step {
                PathStep::Field(name) => {
                    let row = ty.row.clone()?;
                    let index = row.fields.iter().position(|field| field.name == *name)?;
                    let new = self.names.field(ty.base(), index);
                    self.set(name, new);
                    ty = row.fields[index].ty.clone();
                }
                PathStep::Index(_) => ty = ty.element().unwrap_or(ty),
                PathStep::Slice(..) | PathStep::Star => {}
            }
        }
        Some(ty)
    }

    /// Returns the columns that `*` stands for, if each of them can be named.
    fn expand(&mut self, star: &Expr) -> Option<Vec<Target>> {
        match &star.kind {
            ExprKind::Star(qualifiers) => self.expand_columns(qualifiers, star.position),
            ExprKind::Indirection { base, path } => match path.split_last()? {
                (PathStep::Star, steps) => self.expand_fields(base, steps),
                _ => None,
            },
            _ => None,
        }
    }

    /// Expands `(base).*`. `steps` is the path before the star.
    fn expand_fields(&mut self, base: &Expr, steps: &[PathStep]) -> Option<Vec<Target>> {
        let base_type = self.annotations.values.get(&base.position.0)?.ty.clone();
        let mut scratch_path = steps.to_vec();
        let ty = self.fields(base_type, &mut scratch_path)?;
        let fields = &ty.row.as_ref()?.fields;
        let names: HashSet<&Name> = fields.iter().map(|field| &field.name).collect();
        if names.len() < fields.len() {
            return None;
        }
        let targets = fields.iter().map(|field| {
            let mut path = steps.to_vec();
            path.push(PathStep::Field(field.name.clone()));
            let mut expr = Expr::from(ExprKind::Indirection { base: Box::new(base.clone()), path });
            self.expr(&mut expr);
            Target { expr, alias: Some(field.name.clone()) }
        });
        Some(targets.collect())
    }

    fn expand_columns(&mut self, qualifiers: &[Name], position: Position) -> Option<Vec<Target>> {
        let annotations = self.annotations;
        let targets = annotations.columns.get(&position.0)?.iter().map(|column| {
            let name = column.name.clone()?;
            let mut path = [qualifiers, std::slice::from_ref(&name)].concat();
            self.column(column, &mut path);
            let alias = (path.last() != Some(&name)).then_some(name);
            Some(Target { expr: ExprKind::Column(path).into(), alias })
        });
        targets.collect()
    }

    /// Gives a table the alias that keeps its old name, or the old names of its merged columns.
    fn keep_names(&mut self, table: &Table, written: &QualifiedName, alias: &mut Option<Alias>) {
        let mut kept = alias.clone().unwrap_or_else(|| Alias { name: self.item_name(table), columns: vec![] });
        let mut count = kept.columns.len();
        for (index, column) in table.columns.iter().enumerate() {
            if self.is_merged(table, index) && self.names.column(table, index).is_some_and(|new| new != column.name) {
                count = count.max(index + 1);
            }
        }
        // Column aliases are positional, so the definition depends on each of these columns.
        for (index, column) in table.columns.iter().enumerate().take(count) {
            self.names.column(table, index);
            if index == kept.columns.len() {
                kept.columns.push(column.name.clone());
            }
        }
        if alias.is_some() || count > 0 || kept.name != written.name {
            *alias = Some(kept);
        }
    }
}

impl Visitor for Renamer<'_> {
    fn expr(&mut self, expr: &mut Expr) {
        let annotations = self.annotations;
        if let Some(number) = annotations.parameters.get(&expr.position.0) {
            expr.kind = ExprKind::Parameter(*number);
            self.renames += 1;
        }
        let value = annotations.values.get(&expr.position.0);
        let first = annotations.columns.get(&expr.position.0).and_then(|columns| columns.first());
        match (&mut expr.kind, first) {
            (ExprKind::Column(path), Some(first)) if first.name.is_none() || first.name.as_ref() == path.last() => {
                self.column(first, path);
            }
            (ExprKind::Column(path) | ExprKind::Star(path), Some(first)) => self.whole_row(first, path),
            (ExprKind::Literal(Literal::String(text)), _) => {
                let ty = value.and_then(|value| value.converted.as_ref());
                if let Some(new) = ty.and_then(|ty| self.names.literal(ty, text)) {
                    *text = new.into();
                }
            }
            (ExprKind::Indirection { base, path }, _) => {
                if let Some(base) = annotations.values.get(&base.position.0) {
                    self.fields(base.ty.clone(), path);
                }
            }
            _ => {}
        }
        walk_expr(self, expr);
        // A `*` can stand for no column at all, and one value in parentheses is not a row.
        if let ExprKind::Row { fields, explicit } = &mut expr.kind {
            *explicit |= fields.len() < 2;
        }
    }

    fn row(&mut self, values: &mut Vec<Expr>) {
        for mut value in std::mem::take(values) {
            if let Some(columns) = self.expand(&value) {
                values.extend(columns.into_iter().map(|column| column.expr));
                continue;
            }
            self.expr(&mut value);
            values.push(value);
        }
    }

    fn query(&mut self, query: &mut Query) {
        let has_one_row = std::mem::take(&mut self.has_one_row);
        walk_query(self, query);
        self.has_one_row = has_one_row;
    }

    fn targets(&mut self, targets: &mut Vec<Target>) {
        for mut target in std::mem::take(targets) {
            if let Some(columns) = self.expand(&target.expr) {
                targets.extend(columns);
                continue;
            }
            let renames = self.renames;
            self.expr(&mut target.expr);
            if self.renames > renames && target.alias.is_none() {
                target.alias = self.annotations.values.get(&target.expr.position.0).map(|value| value.name.clone());
            }
            targets.push(target);
        }
    }

    fn source(&mut self, item: &mut FromItem) {
        let function_name = |item: &FromItem| match item {
            FromItem::Functions(functions) => match &functions.calls.first()?.0.kind {
                ExprKind::Call(call) => Some(call.name.name.clone()),
                _ => None,
            },
            _ => None,
        };
        let old_name = function_name(item);
        let annotations = self.annotations;
        walk_source(self, item);
        let old_name = old_name.filter(|name| Some(name) != function_name(item).as_ref());
        match item {
            FromItem::Table { table, alias, .. } => {
                if let Some(resolved) = annotations.tables.get(&table.name.position.0) {
                    self.keep_names(resolved, &table.name, alias);
                }
            }
            FromItem::Functions(functions) if functions.alias.is_none() => {
                functions.alias = old_name.map(|name| Alias { name, columns: vec![] });
            }
            _ => {}
        }
    }

    fn type_name(&mut self, name: &mut TypeName) {
        if let Some(new) = self.annotations.types.get(&name.name.position.0).and_then(|ty| self.names.ty(ty)) {
            self.renames += usize::from(new.name.name != name.name.name);
            *name = new;
        }
    }

    fn name(&mut self, kind: NameKind, name: &mut QualifiedName) {
        let label = name.position.0;
        let common_tables = &self.labels.common_tables;
        let function = self.annotations.functions.get(&label).copied();
        let new = match kind {
            NameKind::Table | NameKind::TargetTable => {
                let table = self.annotations.tables.get(&label);
                table.and_then(|table| self.names.table(table, &|name| common_tables.contains(name)))
            }
            NameKind::Function => {
                let name = function.and_then(|oid| self.names.function(oid));
                name.or_else(|| Some(self.names.ty(self.annotations.types.get(&label)?)?.name))
            }
            NameKind::Operator
                if let Some((_, oid)) = self.annotations.user_operators.iter().find(|own| own.0 == Some(label)) =>
            {
                self.names.function(*oid)
            }
            NameKind::Operator => function.and_then(|oid| self.names.operator(&name.name, oid)),
            NameKind::Collation => self.names.collation(name),
        };
        if let Some(new) = new {
            name.qualifiers = new.qualifiers;
            self.set(&mut name.name, Some(new.name));
        }
    }

    fn implied_columns(&mut self, target: &TargetTable) {
        if let Some(table) = self.annotations.tables.get(&target.table.name.position.0) {
            for index in 0..table.columns.len() {
                self.names.column(table, index);
            }
        }
    }

    fn target_column(&mut self, target: &TargetTable, column: &mut Identifier) {
        let table = self.annotations.tables.get(&target.table.name.position.0);
        let new = table.and_then(|table| self.names.column(table, table.column_index(&column.name)?));
        self.set(&mut column.name, new);
    }
}

impl Resolved {
    /// Makes the values of the literals independent of `settings`, with which the definition was bound.
    ///
    /// # Errors
    /// 0A000 if a literal is read as several types, and no text has all of its values.
    pub fn with_fixed_literals(mut self, settings: &Settings) -> Result<Resolved> {
        literals::apply(&mut self, settings)?;
        explicit::cast_collated_literals(&mut self, settings);
        Ok(self)
    }

    /// Returns the tree with the names that `names` chooses. Columns that are later added to its tables do not affect
    /// it, because `*` is expanded and columns are qualified if there are several tables.
    pub fn renamed(self, names: &mut dyn Names) -> Tree {
        let qualifies = self.rows + self.labels.sources > 1;
        apply(self, names, qualifies)
    }

    /// Like [`Resolved::renamed`], in the form that PostgreSQL prints: with implicit casts, and without shorthands.
    pub fn explicit(mut self, names: &mut dyn Names, settings: &Settings) -> Tree {
        explicit::apply(&mut self, settings);
        apply(self, names, true)
    }
}
