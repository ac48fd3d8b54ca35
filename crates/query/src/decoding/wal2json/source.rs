//! What both formats of `wal2json` share: the choice of changes, and their names, types and values as JSON.

use super::json::{Object, quoted};
use super::options::{FormatVersion, Options};
use crate::access::Identity;
use crate::decoding::plugin::{Behavior, LeafChange, Piece};
use crate::decoding::relations::{self, Field, Layout, LeafCache};
use crate::schema::Definitions;
use crate::system::print;
use atoll_model::{PublishedAction, RelationId, Result, TypeKind, Value};
use atoll_ports::slots::{ChangedTable, LogicalMessage, SlotTransaction};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::{Datum, Settings, TimestampTz, Type};
use std::sync::Arc;

/// The origin of a change that no subscription has applied.
pub(super) const LOCAL_ORIGIN: &str = "0";

pub(super) const NULL: &str = "null";

/// The options of a read, and the tables that it has met.
pub(super) struct Source {
    pub(super) options: Options,
    identity: Identity,
    settings: Settings,
    /// `None` for a table whose changes are left out.
    leaves: LeafCache<Option<Arc<Leaf>>>,
}

/// A table or partition whose changes are sent.
pub(super) struct Leaf {
    layout: Layout,
    /// One for each field of the layout.
    columns: Vec<ColumnInfo>,
    has_identity: bool,
}

/// The description of a column. Its strings are JSON.
pub(super) struct ColumnInfo {
    pub(super) name: String,
    pub(super) type_name: String,
    /// The type that also decides the form of the values.
    pub(super) type_oid: u32,
    pub(super) position: usize,
    pub(super) is_optional: bool,
    pub(super) default: String,
    is_primary: bool,
}

/// A column with its value in a row.
pub(super) struct Cell<'a> {
    pub(super) column: &'a ColumnInfo,
    /// The value as JSON, which is also `null` for a number that is not finite.
    pub(super) json: String,
    pub(super) is_null: bool,
}

impl Source {
    pub(super) fn new(options: Options, identity: &Identity) -> Self {
        let settings = Settings::with_zone(&identity.zone);
        Source { options, identity: identity.clone(), settings, leaves: LeafCache::new() }
    }

    pub(super) fn behavior(&self) -> Behavior {
        let needs_origins = self.options.includes_origin || self.options.filters_origins;
        Behavior { is_binary: false, skips_empty_transactions: false, is_local_only: needs_origins }
    }

    /// Returns the leaf of a change, unless the change is left out.
    pub(super) fn select(
        &mut self,
        table: &ChangedTable,
        position: Option<usize>,
        change: LeafChange<'_>,
        out: &mut Vec<Piece>,
    ) -> Result<Option<Arc<Leaf>>> {
        let action = match change {
            LeafChange::Insert(_) => PublishedAction::Insert,
            LeafChange::Update { .. } => PublishedAction::Update,
            LeafChange::Delete(_) => PublishedAction::Delete,
        };
        if !self.options.actions.contains(&action) {
            return Ok(None);
        }
        let leaf = self.leaves.get(table, position, |definitions| {
            Leaf::new(definitions, &self.identity, &self.options, table, position)
        })?;
        if action != PublishedAction::Insert && leaf.as_ref().is_some_and(|leaf| !leaf.has_identity) {
            let (schema, name) = relations::name_of(table, position);
            out.push(Piece::Warning(format!(
                "skipped the {}s of table \"{schema}.{name}\" because it does not have a replica identity",
                action.name()
            )));
            return Ok(None);
        }
        Ok(leaf)
    }

    /// Returns all values of a row.
    pub(super) fn cells<'a>(&self, leaf: &'a Leaf, row: &[Value]) -> Result<Vec<Cell<'a>>> {
        leaf.fields().map(|(field, column)| self.cell(&leaf.layout.value(field, row)?, column)).collect()
    }

    /// Returns the values of a row's replica identity.
    pub(super) fn key_cells<'a>(&self, leaf: &'a Leaf, row: &[Value]) -> Result<Vec<Cell<'a>>> {
        let keys = leaf.fields().filter(|(field, _)| field.is_key);
        keys.map(|(field, column)| self.cell(&leaf.layout.value(field, row)?, column)).collect()
    }

    fn cell<'a>(&self, value: &Datum, column: &'a ColumnInfo) -> Result<Cell<'a>> {
        if value.is_null() {
            return Ok(Cell { column, json: NULL.to_owned(), is_null: true });
        }
        let is = |id: TypeId| column.type_oid == id.oid();
        let text = value.try_to_text(&self.settings)?;
        let json = if relations::NUMBERS.into_iter().any(is) && !self.options.quotes_numbers {
            if matches!(text.as_str(), "NaN" | "Infinity" | "-Infinity") { NULL.to_owned() } else { text }
        } else if is(TypeId::BOOL) {
            matches!(value, Datum::Bool(true)).to_string()
        } else if is(TypeId::BYTEA) {
            quoted(text.trim_start_matches("\\x"))
        } else {
            quoted(&text)
        };
        Ok(Cell { column, json, is_null: false })
    }

    /// Returns the commit time as JSON.
    pub(super) fn timestamp(&self, transaction: &SlotTransaction) -> String {
        quoted(&Datum::TimestampTz(TimestampTz::from_unix_micros(transaction.committed_at)).to_text(&self.settings))
    }

    /// Adds the members that name a table or partition.
    pub(super) fn write_name(&self, object: &mut Object, table: &ChangedTable, relation: Option<usize>) {
        let (schema, name) = relations::name_of(table, relation);
        if self.options.includes_schemas {
            object.member("schema", quoted(schema));
        }
        object.member("table", quoted(name));
    }
}

/// Adds the members that describe a message. Its content ends at the first zero byte.
pub(super) fn write_message(object: &mut Object, message: &LogicalMessage) {
    let content = message.content.split(|byte| *byte == 0).next().unwrap_or_default();
    object.member("transactional", message.is_transactional);
    object.member("prefix", quoted(&message.prefix));
    object.member("content", quoted(&String::from_utf8_lossy(content)));
}

impl Leaf {
    fn new(
        definitions: &Arc<Definitions>,
        identity: &Identity,
        options: &Options,
        changed: &ChangedTable,
        position: Option<usize>,
    ) -> Result<Option<Arc<Leaf>>> {
        let (schema, name) = relations::name_of(changed, position);
        if !relations::is_publishable(changed) || !options.selects_table(schema, name) {
            return Ok(None);
        }
        let table = &*changed.table;
        let layout = Layout::whole(definitions, identity, table, position)?;
        let publishing = changed.catalog.publishing();
        let primary_key = publishing.primary_key_columns(table, position).unwrap_or_default();
        let reader = relations::reader(definitions, identity);
        let is_first_version = options.version == FormatVersion::One;
        let mut columns = Vec::with_capacity(layout.fields.len());
        for (index, Field { column, ty, .. }) in layout.fields.iter().enumerate() {
            let names_base = options.includes_types && options.includes_domain_base;
            let named = if names_base { direct_base(definitions, ty)? } else { ty.clone() };
            // Only the first format can omit modifiers, and treats the values of a domain like those of its base.
            let type_name = if is_first_version && !options.includes_modifiers {
                quoted(named.user.as_ref().map_or(named.id.info().name, |user| user.name.as_str()))
            } else {
                quoted(without_quotes(&reader.declared_type(named.reference())))
            };
            let shows_default = options.includes_defaults && column.expression.is_none();
            let default = if shows_default { print::column_default(&reader, table.id, column) } else { None };
            columns.push(ColumnInfo {
                name: quoted(&column.name),
                type_name,
                type_oid: if is_first_version { named.oid() } else { ty.oid() },
                position: index + 1,
                is_optional: !column.not_null,
                default: default.as_deref().map_or_else(|| NULL.to_owned(), quoted),
                is_primary: primary_key.contains(&column.id),
            });
        }
        let has_identity = publishing.identity_columns(table, position).is_some();
        Ok(Some(Arc::new(Leaf { layout, columns, has_identity })))
    }

    fn fields(&self) -> impl Iterator<Item = (&Field, &ColumnInfo)> {
        self.layout.fields.iter().zip(&self.columns)
    }

    /// Returns the columns of the primary key, in the order of the table.
    pub(super) fn primary_key(&self) -> Vec<&ColumnInfo> {
        self.columns.iter().filter(|column| column.is_primary).collect()
    }
}

/// Returns the type over which a domain was declared, which can be another domain, or any other type itself.
fn direct_base(definitions: &Definitions, ty: &Type) -> Result<Type> {
    let defined = ty.user.as_ref().and_then(|user| definitions.catalog().types().get(&RelationId(user.oid)));
    match defined.map(|defined| &defined.kind) {
        Some(TypeKind::Domain(domain)) => definitions.type_of(domain.base),
        _ => Ok(ty.base().clone()),
    }
}

/// Removes the quotes of a name that is a single quoted identifier.
fn without_quotes(name: &str) -> &str {
    let inner = name.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    inner.filter(|inner| !inner.contains('"')).unwrap_or(name)
}
