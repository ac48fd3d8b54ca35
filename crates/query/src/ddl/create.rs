//! Binds CREATE TABLE and CREATE VIEW.
//!
//! Invariant: binding produces the final definition of every column, constraint and sequence of the new table.
//! [`atoll_model::Catalog::apply`] adds only IDs and fragments.

use super::kinds::{self, IntervalOptions};
use super::{
    Binder, BoundDdl, DdlStep, fragment, options, parameters, relation_name, sequence, types, undefined_table,
};
use crate::pg::parse::{CreateTable, Like};
use crate::pg::rewrite::names::shown;
use crate::syntax::fold;
use atoll_model::{
    BLOBS_TABLE, CatalogCommand, Error, ErrorKind, Generated, NewColumn, NewFragmentation, NewIndex, NewTable, Result,
    SYSTEM_SCHEMA, SqlType, Table, Value,
};
use datafusion::arrow::datatypes::Schema;
use datafusion::sql::sqlparser::ast::{self, ColumnDef, ColumnOption, GeneratedAs, ObjectNamePart, TableConstraint};

/// Maximum number of columns in a table, as in PostgreSQL.
const MAX_COLUMNS: usize = 1600;

/// Derives the columns of `CREATE TABLE … AS` from the query's result schema.
///
/// # Errors
/// `NotSupported` for types that tables cannot store, `DuplicateColumn`, or 42601 if there are more names than columns.
pub fn columns_from_schema(schema: &Schema, names: &[String]) -> Result<Vec<NewColumn>> {
    if names.len() > schema.fields().len() {
        return Err(Error::new(ErrorKind::Syntax, "too many column names were specified"));
    }
    let mut columns: Vec<NewColumn> = Vec::with_capacity(schema.fields().len());
    for (position, field) in schema.fields().iter().enumerate() {
        let name = names.get(position).map_or_else(|| shown(field.name()).to_owned(), Clone::clone);
        let ty = SqlType::of_field(field).ok_or_else(|| {
            Error::unsupported(format!("cannot store column \"{name}\" of type {} in a table", field.data_type()))
        })?;
        // The scale of a computed numeric results from how it was computed, not from a declared type. Like PostgreSQL,
        // store the column as unconstrained.
        let ty = match ty {
            SqlType::Numeric(_) if !field.metadata().contains_key(atoll_model::TYPE_METADATA_KEY) => {
                SqlType::Numeric(None)
            }
            ty => ty,
        };
        add_column(&mut columns, plain_column(name, ty))?;
    }
    Ok(columns)
}

fn plain_column(name: String, ty: SqlType) -> NewColumn {
    NewColumn { name, ty, not_null: false, default: None, missing: Value::Null, identity: None, merge: None }
}

fn add_column(columns: &mut Vec<NewColumn>, column: NewColumn) -> Result<()> {
    if columns.iter().any(|c| c.name == column.name) {
        return Err(Error::new(
            ErrorKind::DuplicateColumn,
            format!("column \"{}\" specified more than once", column.name),
        ));
    }
    if columns.len() == MAX_COLUMNS {
        return Err(Error::new(ErrorKind::ProgramLimit, format!("tables can have at most {MAX_COLUMNS} columns")));
    }
    columns.push(column);
    Ok(())
}

impl Binder<'_> {
    /// Binds CREATE TABLE. For `CREATE TABLE … AS`, `columns` holds the query's result columns.
    ///
    /// # Errors
    /// Fails if the definition is invalid.
    pub fn create_table(&self, create: &CreateTable, columns: Option<Vec<NewColumn>>) -> Result<BoundDdl> {
        if create.temporary {
            return Err(Error::unsupported("temporary tables are not supported")
                .hint("Use a regular table with a unique name and drop it afterwards, or use a CTE (WITH …)."));
        }
        if create.if_not_exists && self.catalog.names.contains_key(&create.name) {
            return Ok(BoundDdl::skipped(
                kinds::command_tag(create),
                "42P07",
                format!("relation \"{}\" already exists, skipping", create.name),
            ));
        }
        let mut table = NewTable::new(&create.name, columns.unwrap_or_default());
        for (position, column) in create.columns.iter().enumerate() {
            for like in create.like.iter().filter(|l| l.at == position) {
                self.copy_like_clause(&mut table, like)?;
            }
            let column = self.column(&table.name, column)?;
            add_column(&mut table.columns, column)?;
        }
        for like in create.like.iter().filter(|l| l.at >= create.columns.len()) {
            self.copy_like_clause(&mut table, like)?;
        }
        // Bind constraints after all columns, because they can reference any of them.
        for column in &create.columns {
            for option in &column.options {
                self.column_constraint(&mut table, &fold(&column.name), option)?;
            }
        }
        for constraint in &create.constraints {
            self.table_constraint(&mut table, constraint)?;
        }
        if let Some((_, key)) = &table.primary_key {
            for name in key.clone() {
                let column = find_key_column(&mut table.columns, &name)?;
                column.not_null = true;
            }
        }
        let options = options::parse_table_options(&create.options, create.tablespace.as_ref())?;
        if let Some(broker) = self.broker_topic_definition(create, &options)? {
            return Ok(super::topic::create_broker_topic(table, broker, options.retention.flatten()));
        }
        let periods = IntervalOptions { retention: options.retention, refresh: options.refresh };
        fragment::apply_placement(&mut table, create.partition_by.as_ref(), options, self.catalog)?;
        if let Some(adopted) = &create.adopted {
            return adopt(table, adopted.clone(), create.query.is_some());
        }
        let refers_to_blobs = table.foreign_keys.iter().any(|key| key.parent == BLOBS_TABLE);
        let mut bound = self.create_table_of_kind(create, table, &periods)?;
        if refers_to_blobs {
            bound.steps.insert(0, DdlStep::Apply(CatalogCommand::CreateBlobs));
        }
        Ok(bound)
    }

    /// Binds a column definition, except for the constraints that need the whole table.
    pub(super) fn column(&self, table: &str, def: &ColumnDef) -> Result<NewColumn> {
        let name = fold(&def.name);
        if name == atoll_model::ROW_ID_COLUMN {
            return Err(Error::new(
                ErrorKind::InvalidTableDefinition,
                format!("column name \"{name}\" conflicts with a system column name"),
            ));
        }
        let serial = types::serial_base_type(&def.data_type);
        let (merge, merged) = super::leaderless::crdt_column_type(&def.data_type).unzip();
        let ty = match serial.clone().or(merged) {
            Some(ty) => ty,
            None => types::sql_type(&def.data_type)?,
        };
        let mut column = NewColumn { merge, ..plain_column(name, ty) };
        if serial.is_some() {
            column.not_null = true;
            column.identity =
                Some((false, sequence::define_owned(self.catalog, table, &column.name, &column.ty, &[])?));
        }
        let mut nullable = false;
        for option in &def.options {
            match &option.option {
                ColumnOption::Null => nullable = true,
                ColumnOption::NotNull => column.not_null = true,
                ColumnOption::Default(expr) => {
                    if column.identity.is_some() || column.default.is_some() {
                        return Err(Error::new(
                            ErrorKind::Syntax,
                            format!(
                                "multiple default values specified for column \"{}\" of table \"{table}\"",
                                column.name
                            ),
                        ));
                    }
                    column.default = match expr {
                        ast::Expr::Value(v) if v.value == ast::Value::Null => None,
                        expr => Some(self.validate_default(&column.name, &column.ty, expr)?),
                    };
                }
                ColumnOption::Generated { generated_as, sequence_options, generation_expr: None, .. } => {
                    if !matches!(column.ty, SqlType::Int2 | SqlType::Int4 | SqlType::Int8) {
                        return Err(Error::new(
                            ErrorKind::InvalidParameterValue,
                            "identity column type must be smallint, integer, or bigint",
                        ));
                    }
                    if column.identity.is_some() || column.default.is_some() {
                        return Err(Error::new(
                            ErrorKind::Syntax,
                            format!(
                                "both default and identity specified for column \"{}\" of table \"{table}\"",
                                column.name
                            ),
                        ));
                    }
                    let always = *generated_as == GeneratedAs::Always;
                    let options = sequence_options.as_deref().unwrap_or_default();
                    column.not_null = true;
                    column.identity =
                        Some((always, sequence::define_owned(self.catalog, table, &column.name, &column.ty, options)?));
                }
                ColumnOption::Generated { .. } => {
                    return Err(Error::unsupported("generated columns are not supported")
                        .hint("Use a view to compute the value."));
                }
                ColumnOption::Collation(name) => crate::pg::rewrite::collation(&name.to_string())?,
                ColumnOption::PrimaryKey(_)
                | ColumnOption::Unique(_)
                | ColumnOption::ForeignKey(_)
                | ColumnOption::Check(_) => {}
                other => return Err(Error::unsupported(format!("column option {other} is not supported"))),
            }
        }
        super::leaderless::apply_merge_defaults(&mut column);
        if nullable && column.not_null {
            return Err(Error::new(
                ErrorKind::Syntax,
                format!("conflicting NULL/NOT NULL declarations for column \"{}\" of table \"{table}\"", column.name),
            ));
        }
        Ok(column)
    }

    fn copy_like_clause(&self, table: &mut NewTable, like: &Like) -> Result<()> {
        let source = self.catalog.table(&like.table).ok_or_else(|| undefined_table(&like.table))?;
        for column in source.columns.iter().filter(|c| !c.hidden) {
            let mut new_column = plain_column(column.name.clone(), column.ty.clone());
            new_column.not_null = column.not_null;
            new_column.merge = source.leaderless().and_then(|options| options.merge_of(column.id));
            if like.defaults {
                new_column.default = column.default.clone();
            }
            add_column(&mut table.columns, new_column)?;
        }
        if like.constraints {
            table.checks.extend(source.checks.iter().map(|c| (c.name.clone(), c.expression.clone())));
        }
        if like.indexes {
            if source.primary_key.is_some() {
                table.primary_key = Some((None, column_names(source, &source.key)));
            }
            table.uniques.extend(source.indexes.iter().filter(|i| i.unique).map(|i| NewIndex {
                name: None,
                columns: column_names(source, &i.columns),
                unique: true,
                constraint: i.constraint,
            }));
        }
        Ok(())
    }

    /// Binds CREATE VIEW.
    pub(super) fn create_view(&self, create: &ast::CreateView) -> Result<BoundDdl> {
        let name = relation_name(&create.name)?;
        if create.materialized {
            return Err(Error::unsupported("this form of CREATE MATERIALIZED VIEW is not supported"));
        }
        if create.temporary {
            return Err(Error::unsupported("temporary views are not supported"));
        }
        if create.if_not_exists && self.catalog.names.contains_key(&name) {
            return Ok(BoundDdl::skipped(
                "CREATE VIEW",
                "42P07",
                format!("relation \"{name}\" already exists, skipping"),
            ));
        }
        let mut ctes: Vec<String> = vec![];
        collect_ctes(&create.query, &mut ctes);
        let mut depends_on = vec![];
        self.collect_referenced_relations(&*create.query, &ctes, &mut depends_on);
        let mut bound = BoundDdl::single(
            "CREATE VIEW",
            CatalogCommand::CreateView {
                name,
                columns: create.columns.iter().map(|c| fold(&c.name)).collect(),
                query: create.query.to_string(),
                depends_on,
                replace: create.or_replace,
            },
        );
        parameters::check_view_options(&create.options, &mut bound)?;
        Ok(bound)
    }

    /// Appends to `relations` the relations that a statement references. They become the dependencies of a stored
    /// statement.
    pub(super) fn collect_referenced_relations(
        &self,
        tree: &impl ast::Visit,
        ctes: &[String],
        relations: &mut Vec<String>,
    ) {
        crate::syntax::relations(tree, |relation| {
            let schema = match relation.0.as_slice() {
                [ObjectNamePart::Identifier(schema), _] => fold(schema),
                _ => "public".into(),
            };
            let prefix = if schema == "atoll" { SYSTEM_SCHEMA } else { "" };
            let is_stored = schema == "public" || schema == "atoll";
            if let Some(ObjectNamePart::Identifier(last)) = relation.0.last() {
                let last = format!("{prefix}{}", fold(last));
                let cte = relation.0.len() == 1 && ctes.contains(&last);
                if is_stored && !cte && self.catalog.names.contains_key(&last) && !relations.contains(&last) {
                    relations.push(last);
                }
            }
        });
    }
}

/// Binds the adoption of a table that already exists at its site, as a single fragment.
fn adopt(mut table: NewTable, adopted: String, has_query: bool) -> Result<BoundDdl> {
    let reject = |message: &str| Err(Error::new(ErrorKind::InvalidTableDefinition, message.to_owned()));
    if has_query {
        return reject("cannot create an adopted table from a query");
    }
    if table.fragments.is_some() || table.replicas != 1 {
        return reject("adopted table must have exactly one fragment and one replica");
    }
    if table.fragmentation == NewFragmentation::Default {
        table.fragmentation = NewFragmentation::Replicated;
    }
    let mut bound = BoundDdl::empty("CREATE TABLE");
    let checks =
        fragment::adoption_checks(&table.name, table.checks.iter().map(|(name, sql)| (name.as_str(), sql.as_str())));
    table.adopted = Some(adopted);
    bound.apply(CatalogCommand::CreateTable(Box::new(table)));
    bound.steps.extend(checks);
    Ok(bound)
}

pub(crate) fn collect_ctes(query: &ast::Query, names: &mut Vec<String>) {
    if let Some(with) = &query.with {
        for cte in &with.cte_tables {
            names.push(fold(&cte.alias.name));
            collect_ctes(&cte.query, names);
        }
    }
}

pub(super) fn column_names(table: &Table, ids: &[atoll_model::ColumnId]) -> Vec<String> {
    ids.iter().filter_map(|id| table.position(*id)).map(|p| table.columns[p].name.clone()).collect()
}

pub(super) fn find_key_column<'c>(columns: &'c mut [NewColumn], name: &str) -> Result<&'c mut NewColumn> {
    columns
        .iter_mut()
        .find(|c| c.name == name)
        .ok_or_else(|| Error::new(ErrorKind::UndefinedColumn, format!("column \"{name}\" named in key does not exist")))
}

/// Returns true if the column is GENERATED ALWAYS AS IDENTITY.
pub(super) fn is_generated_always(generated: &Generated) -> bool {
    matches!(generated, Generated::Always(_))
}

/// Returns the explicit name of a table constraint, if it has one.
pub(super) fn constraint_name(constraint: &TableConstraint) -> Option<String> {
    match constraint {
        TableConstraint::Unique(c) => c.name.as_ref(),
        TableConstraint::PrimaryKey(c) => c.name.as_ref(),
        TableConstraint::ForeignKey(c) => c.name.as_ref(),
        TableConstraint::Check(c) => c.name.as_ref(),
        _ => None,
    }
    .map(fold)
}
