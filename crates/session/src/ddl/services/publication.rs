//! Binds CREATE PUBLICATION and ALTER PUBLICATION.
//!
//! Invariants: the commands are authorized here. A row filter needs neither a session nor a user's code, so it can be
//! evaluated whenever a change is sent.

use crate::ddl::clauses::{mutability, options, stored};
use crate::ddl::names::{column_names, strings};
use crate::ddl::table_parts::column;
use crate::ddl::{Binder, BoundDdl, CatalogPreview, object};
use atoll_model::quote::split_identifiers;
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, ObjectCommand, ObjectId, Privileges, Publication, PublicationChange,
    PublicationCommand, PublicationMember, PublicationOptions, PublishedAction, RelationName, Result, SchemaId,
    Securable, Table,
};
use atoll_ports::session::Notice;
use atoll_query::names::is_system_schema;
use atoll_query::schema::{self, CatalogSchema};
use atoll_sql::bind::{Context, RowUsage, row_expression};
use atoll_sql::syntax::tree::{Expr, Name, PublicationAction, PublicationObject, QualifiedName, StorageOption};

pub(crate) fn bind(binder: &Binder<'_>, name: &str, action: &PublicationAction) -> Result<BoundDdl> {
    let is_new = matches!(action, PublicationAction::Create { .. });
    let mut bound = BoundDdl::empty(if is_new { "CREATE PUBLICATION" } else { "ALTER PUBLICATION" });
    let mut preview = CatalogPreview::new(binder, &bound);
    let mut editor = Editor { binder, name, bound: &mut bound };
    match action {
        PublicationAction::Create { all_tables, objects, options } => {
            editor.create(*all_tables, parse_options(PublicationOptions::default(), options)?)?;
            editor.add(objects, None)?;
        }
        PublicationAction::Add(objects) => editor.add(objects, Some(with_listed_tables(binder, name)?))?,
        PublicationAction::Set(objects) => {
            editor.clear(with_listed_tables(binder, name)?);
            editor.add(objects, None)?;
        }
        PublicationAction::Drop(objects) => {
            let publication = with_listed_tables(binder, name)?;
            objects.iter().try_for_each(|object| editor.remove(publication, object))?;
        }
        PublicationAction::SetOptions(options) => {
            let options = parse_options(owned(binder, name)?.options.clone(), options)?;
            editor.alter(PublicationChange::SetOptions(options));
        }
    }
    let result = preview.after(&bound)?;
    let publication = find(&result, name)?;
    check_members(result.catalog, publication)?;
    if !matches!(action, PublicationAction::Drop(_) | PublicationAction::SetOptions(_)) {
        let tables = result.catalog.tables().values().filter(|table| is_in_database(binder, table));
        let covered = tables.filter(|table| publication.covers(table.name.schema()));
        bound.notices.extend(covered.filter_map(|table| left_out_warning(result.catalog, table)));
    }
    Ok(bound)
}

fn is_in_database(binder: &Binder<'_>, table: &Table) -> bool {
    binder.catalog.schemas().database_of(table.name.schema()) == binder.identity.database
}

/// Returns the warning for a table that PostgreSQL would publish together with its schema, but Atoll cannot.
pub(crate) fn left_out_warning(catalog: &Catalog, table: &Table) -> Option<Notice> {
    let obstacle = catalog.publishing().obstacle(table).filter(|own| own.is_specific_to_atoll())?;
    let message = format!("table \"{}\" is left out of publications", table.name);
    Some(Notice::new("WARNING", "01000", message).detail(obstacle.detail()))
}

fn find<'a>(binder: &Binder<'a>, name: &str) -> Result<&'a Publication> {
    let missing = || Error::new(ErrorKind::UndefinedObject, format!("publication \"{name}\" does not exist"));
    binder.catalog.publications().named(binder.identity.database, name).map(|own| &**own).ok_or_else(missing)
}

fn owned<'a>(binder: &Binder<'a>, name: &str) -> Result<&'a Publication> {
    let publication = find(binder, name)?;
    binder.check_owner(publication.id, "publication", name).map(|()| publication)
}

/// Resolves a publication whose tables the current role may change.
fn with_listed_tables<'a>(binder: &Binder<'a>, name: &str) -> Result<&'a Publication> {
    let publication = owned(binder, name)?;
    if publication.all_tables {
        let message = format!("publication \"{name}\" is defined as FOR ALL TABLES");
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
            .detail("Tables cannot be added to or dropped from FOR ALL TABLES publications."));
    }
    Ok(publication)
}

fn members<'c>(catalog: &'c Catalog, publication: &Publication) -> Vec<(&'c Table, &'c PublicationMember)> {
    let mut members = catalog.publishing().all_members();
    members.retain(|(_, member)| member.publication == publication.id);
    members
}

/// Checks that each column list and row filter of a publication has an effect.
fn check_members(catalog: &Catalog, publication: &Publication) -> Result<()> {
    for (table, member) in members(catalog, publication) {
        let name = member.partition.as_deref().unwrap_or(table.name.as_str());
        let position = member.partition.as_ref().and_then(|name| table.fragments.position_of(name));
        let is_ignored = !publication.options.via_root && catalog.publishing().is_partitioned(table, position);
        let reject = |clause: &str, detail: &str| {
            Err(options::invalid(format!("cannot use {clause} for relation \"{name}\"")).detail(detail))
        };
        if member.filter.is_some() && is_ignored {
            let detail =
                "WHERE clause cannot be used for a partitioned table when publish_via_partition_root is false.";
            return reject("publication WHERE clause", detail);
        }
        if member.columns.is_some() && is_ignored {
            let detail =
                "Column lists cannot be specified for partitioned tables when publish_via_partition_root is false.";
            return reject("column list", detail);
        }
        if member.columns.is_some() && !publication.schemas.is_empty() {
            let detail = "Column lists cannot be specified in publications containing FOR TABLES IN SCHEMA elements.";
            return reject("column list", detail);
        }
    }
    Ok(())
}

fn parse_options(mut parsed: PublicationOptions, list: &[StorageOption]) -> Result<PublicationOptions> {
    let invalid = |message: String| Error::new(ErrorKind::Syntax, message);
    let pairs = options::pairs(list);
    for (index, (name, value)) in pairs.iter().enumerate() {
        let invalid_value =
            |value: &str| invalid(format!("unrecognized value for publication option \"{name}\": \"{value}\""));
        match name.as_str() {
            _ if pairs[..index].iter().any(|(other, _)| other == name) => {
                return Err(invalid("conflicting or redundant options".into()));
            }
            "publish" => {
                let words = split_identifiers(value).ok_or_else(|| invalid_value(value))?;
                if let Some(word) = words.iter().find(|word| PublishedAction::ALL.iter().all(|own| own.name() != *word))
                {
                    return Err(invalid_value(word));
                }
                let is_named = |action: &PublishedAction| words.iter().any(|word| word == action.name());
                parsed.actions = PublishedAction::ALL.into_iter().filter(is_named).collect();
            }
            "publish_via_partition_root" => {
                let not_boolean = |_| invalid(format!("{name} requires a Boolean value"));
                parsed.via_root = options::parse_boolean(name, value).map_err(not_boolean)?;
            }
            "publish_generated_columns" => {
                parsed.generated_columns = match value.to_ascii_lowercase().as_str() {
                    "stored" => true,
                    "none" => false,
                    _ => return Err(invalid_value(value)),
                };
            }
            _ => return Err(invalid(format!("unrecognized publication parameter: \"{name}\""))),
        }
    }
    Ok(parsed)
}

/// Appends the commands that change one publication.
struct Editor<'a> {
    binder: &'a Binder<'a>,
    name: &'a str,
    bound: &'a mut BoundDdl,
}

impl<'a> Editor<'a> {
    fn create(&mut self, all_tables: bool, options: PublicationOptions) -> Result<()> {
        let Binder { catalog, identity, .. } = *self.binder;
        let database = identity.database;
        catalog.security().check_privileges(
            &identity.current_user,
            Securable::Database(database),
            Privileges::CREATE,
        )?;
        if all_tables {
            self.check_superuser("create FOR ALL TABLES publication")?;
        }
        let name = self.name.to_owned();
        self.bound.apply(CatalogCommand::Publication(PublicationCommand::Create {
            database,
            name,
            all_tables,
            options,
        }));
        Ok(())
    }

    fn check_superuser(&self, action: &str) -> Result<()> {
        if self.binder.catalog.roles().is_superuser(&self.binder.identity.current_user) {
            return Ok(());
        }
        Err(Error::new(ErrorKind::InsufficientPrivilege, format!("must be superuser to {action}")))
    }

    fn alter(&mut self, change: PublicationChange) {
        let database = self.binder.identity.database;
        let name = self.name.to_owned();
        self.bound.apply(CatalogCommand::Publication(PublicationCommand::Alter { database, name, change }));
    }

    fn clear(&mut self, publication: &Publication) {
        for (table, member) in members(self.binder.catalog, publication) {
            self.bound.object(ObjectCommand::Remove(ObjectId::PublicationMember(table.id, member.id)));
        }
        publication.schemas.keys().for_each(|schema| self.alter(PublicationChange::DropSchema(*schema)));
    }

    /// Adds objects. `existing` is the publication, if it keeps its other objects.
    fn add(&mut self, objects: &[PublicationObject], existing: Option<&Publication>) -> Result<()> {
        let mut changes: Vec<PublicationChange> = vec![];
        for object in objects {
            let change = match object {
                PublicationObject::Table { name, columns, filter } => self.table(name, columns, filter.as_deref())?,
                PublicationObject::Schema(name) => {
                    self.check_superuser("add or set schemas")?;
                    let schema = self.schema(name.as_deref())?;
                    if existing.is_some_and(|publication| publication.schemas.contains_key(&schema)) {
                        let schema = self.binder.catalog.schemas().name_of(schema);
                        let message = format!("schema \"{schema}\" is already member of publication \"{}\"", self.name);
                        return Err(Error::new(ErrorKind::DuplicateObject, message));
                    }
                    PublicationChange::AddSchema(schema)
                }
            };
            // The catalog rejects a table that is repeated with a column list or a row filter.
            let has_clauses = matches!(&change, PublicationChange::AddTable { columns, filter, .. }
                if columns.is_some() || filter.is_some());
            if has_clauses || !changes.contains(&change) {
                changes.push(change);
            }
        }
        changes.into_iter().for_each(|change| self.alter(change));
        Ok(())
    }

    fn remove(&mut self, publication: &Publication, object: &PublicationObject) -> Result<()> {
        let not_included = |message: String| Err(Error::new(ErrorKind::UndefinedObject, message));
        match object {
            PublicationObject::Table { columns, filter, .. } if !columns.is_empty() || filter.is_some() => {
                let message = "cannot use a column list or a WHERE clause when removing a table from a publication";
                return Err(Error::new(ErrorKind::Syntax, message));
            }
            PublicationObject::Table { name, .. } => {
                let (table, name) = self.relation(name)?;
                let partition = (name != table.name).then_some(name.as_str());
                let is_named = |own: &&PublicationMember| {
                    own.publication == publication.id && own.partition.as_deref() == partition
                };
                let Some(member) = self.binder.catalog.publishing().members(table.id).iter().find(is_named) else {
                    return not_included(format!("relation \"{name}\" is not part of the publication"));
                };
                self.bound.object(ObjectCommand::Remove(ObjectId::PublicationMember(table.id, member.id)));
            }
            PublicationObject::Schema(name) => {
                let schema = self.schema(name.as_deref())?;
                if !publication.schemas.contains_key(&schema) {
                    let name = self.binder.catalog.schemas().name_of(schema);
                    return not_included(format!("tables from schema \"{name}\" are not part of the publication"));
                }
                self.alter(PublicationChange::DropSchema(schema));
            }
        }
        Ok(())
    }

    /// Resolves the name of a schema. `None` stands for CURRENT_SCHEMA.
    fn schema(&self, name: Option<&str>) -> Result<SchemaId> {
        let unsuitable = |name: &str| {
            options::invalid(format!("cannot add schema \"{name}\" to publication"))
                .detail("This operation is not supported for system schemas and temporary schemas.")
        };
        let no_schema = || Error::new(ErrorKind::InvalidSchema, "no schema has been selected for CURRENT_SCHEMA");
        let schema = match name {
            Some(name) if is_system_schema(name) => return Err(unsuitable(name)),
            Some(name) => self.binder.schema_named(name)?,
            None => self.binder.path().creation_schema().ok_or_else(no_schema)?,
        };
        let schemas = self.binder.catalog.schemas();
        if schemas.is_temporary(schema) { Err(unsuitable(schemas.name_of(schema))) } else { Ok(schema) }
    }

    /// Resolves the name of a table or partition. Returns the table, and the name in the catalog.
    fn relation(&self, name: &QualifiedName) -> Result<(&'a Table, RelationName)> {
        let catalog = self.binder.catalog;
        let object = object::relation(self.binder, name)?;
        match &object {
            ObjectId::Relation(id) | ObjectId::Fragment(id, _) if let Some(table) = catalog.tables().get(id) => {
                Ok((&**table, self.binder.relation_name(name)?))
            }
            _ => Err(options::invalid(format!("cannot add relation \"{}\" to publication", name.name))
                .detail("This operation is supported only for tables.")),
        }
    }

    fn table(&self, name: &QualifiedName, columns: &[Name], filter: Option<&Expr>) -> Result<PublicationChange> {
        let (table, name) = self.relation(name)?;
        self.binder.check_owner(table.id, "table", &name)?;
        for (index, listed) in columns.iter().enumerate() {
            column::find(table, listed)?;
            if columns[..index].contains(listed) {
                let message = format!("duplicate column \"{listed}\" in publication column list");
                return Err(Error::new(ErrorKind::DuplicateObject, message));
            }
        }
        let (filter, filter_columns) =
            filter.map(|filter| bind_filter(self.binder, table, filter)).transpose()?.unzip();
        Ok(PublicationChange::AddTable {
            name,
            columns: (!columns.is_empty()).then(|| strings(columns)),
            filter,
            filter_columns: filter_columns.unwrap_or_default(),
        })
    }
}

/// Returns the text to store for a row filter, and the names of the columns that it reads.
fn bind_filter(binder: &Binder<'_>, table: &Table, filter: &Expr) -> Result<(String, Vec<String>)> {
    let invalid = |detail: &str| Error::unsupported("invalid publication WHERE expression").detail(detail);
    let row = schema::row_of(binder.catalog, table)?;
    let schema = CatalogSchema::new(binder.definitions, binder.identity);
    let context = Context { schema: &schema, settings: &binder.settings()?, text: binder.text };
    // The predicate of an index has the same restrictions, but its errors have other words.
    let bound = row_expression(context, &row, filter, RowUsage::IndexPredicate).map_err(|error| match error.kind() {
        ErrorKind::NotSupported => invalid("Only columns, constants and immutable built-in functions are allowed."),
        ErrorKind::Grouping => error.reworded("aggregate functions are not allowed in WHERE"),
        _ => error,
    });
    let (mut condition, _) = bound?;
    condition.mark_waiting();
    if condition.may_wait() || mutability::is_mutable(binder, &condition) {
        return Err(invalid("User-defined or built-in mutable functions are not allowed."));
    }
    if condition.any(&mut |part| part.ty.user.is_some()) {
        return Err(invalid("User-defined types are not allowed."));
    }
    if condition.reads(|column| column.index() >= row.columns.len()) {
        return Err(invalid("System columns are not allowed."));
    }
    let visible = column::visible(table).enumerate();
    let read: Vec<_> =
        visible.filter(|(at, _)| condition.reads(|own| own.index() == *at)).map(|(_, own)| own.id).collect();
    Ok((stored::expression(binder, filter, &[row], None)?, column_names(table, &read)))
}
