//! `pg_index` and `pg_constraint`.

use super::attributes::Attribute;
use super::declare::{declare, list, nonempty};
use super::rules::triggers;
use super::table::{Context, Declaration};
use crate::system::addresses::domain_checks;
use crate::system::members::{ConstraintEntry, ConstraintKind, IndexEntry, TableEntry};
use crate::system::{definitions as def, operator_classes, print, publications, texts};
use atoll_model::{
    ColumnId, Deferral, DomainCheck, ForeignKey, IndexKey, KeySource, ObjectId, RelationId, RelationName, Table,
};
use atoll_sql::catalog::TypeId;

pub(super) fn tables() -> Vec<Declaration> {
    vec![index_table(), constraint_table()]
}

fn index_table() -> Declaration {
    declare! { pg_index(cx) for index in cx.entries().flat_map(TableEntry::indexes) =>
        indexrelid: oid = index.oid, indrelid: oid = index.owner.oid(), indnatts: int2 = index.column_names().len(),
        indnkeyatts: int2 = index.definition.keys.len(), indisunique: bool = index.definition.is_declared_unique(),
        indnullsnotdistinct: bool = index.definition.nulls_not_distinct, indisprimary: bool = index.is_primary,
        indisexclusion: bool = index.definition.is_exclusion(),
        indimmediate: bool = index.definition.deferral.is_never(),
        indisclustered: bool = index.owner.properties().clustered_index.as_ref() == Some(&index.name),
        indisvalid: bool = index.unfinished().is_none(), indcheckxmin: bool = false,
        indisready: bool = index.unfinished().is_none_or(atoll_model::Index::is_ready), indislive: bool = true,
        indisreplident: bool = publications::is_declared_identity(cx.catalog, &index),
        indkey: int2vector = [key_numbers(&index), index.owner.attnums(&index.definition.include)].concat(),
        indcollation: oidvector = of_keys(cx, &index, |_, column| column.collation_oid()),
        indclass: oidvector = of_keys(cx, &index, |key, column| {
            operator_classes::class_oid(&index.definition.method, key.operator_class.as_deref(), column.ty.id)
        }),
        indoption: int2vector = list(index.definition.keys.iter().map(order_flags)),
        indexprs: pg_node_tree = expressions(cx, &index),
        indpred: pg_node_tree = print::index_predicate(cx.reader, &index, false),
    }
}

/// Returns the `attnum` of each key, which is 0 for an expression.
fn key_numbers(index: &IndexEntry<'_>) -> Vec<i16> {
    let number = |key: &IndexKey| index.owner.attnum(*key.column()?);
    list(index.definition.keys.iter().map(|key| number(key).unwrap_or(0)))
}

fn order_flags(key: &IndexKey) -> i16 {
    i16::from(key.descending) + 2 * i16::from(key.nulls_first)
}

fn of_keys(cx: &Context<'_>, index: &IndexEntry<'_>, oid: impl Fn(&IndexKey, &Attribute<'_>) -> u32) -> Vec<u32> {
    list(index.definition.keys.iter().zip(Attribute::of_index(cx, index)).map(|(key, column)| oid(key, &column)))
}

fn expressions(cx: &Context<'_>, index: &IndexEntry<'_>) -> Option<String> {
    let all = index.definition.keys.iter().filter_map(|key| match &key.source {
        KeySource::Expression { text, .. } => Some(texts::show(cx.reader, &index.object(), text, false)),
        KeySource::Column(_) => None,
    });
    nonempty(all).map(print::commas)
}

fn constraint_table() -> Declaration {
    declare! { pg_constraint(cx) for own in constraints(cx) =>
        oid: oid = own.oid, conname: name = &own.name, connamespace: oid = own.name.schema().0,
        contype: char = own.code, condeferrable: bool = !own.deferral.is_never(),
        condeferred: bool = own.deferral == Deferral::Deferred,
        convalidated: bool = own.entry.iter().all(ConstraintEntry::is_valid) && own.domain.is_none_or(|d| d.1.valid),
        conrelid: oid = own.relation, contypid: oid = own.domain.map_or(0, |(domain, _)| domain.0),
        conindid: oid = own.index(cx).unwrap_or(0),
        conparentid: oid = own.parent().filter(|_| own.code != 'c').unwrap_or(0),
        confrelid: oid = own.foreign_key().map_or(0, |key| key.parent.0),
        confupdtype: char = own.foreign_key().map_or(' ', |key| print::actions(key)[0].0),
        confdeltype: char = own.foreign_key().map_or(' ', |key| print::actions(key)[1].0),
        confmatchtype: char = own.foreign_key().map_or(' ', |key| if key.options.match_full { 'f' } else { 's' }),
        conislocal: bool = own.parent().is_none(), coninhcount: int4 = i32::from(own.parent().is_some()),
        connoinherit: bool = own.parent().is_none()
            && (own.code != 'c' || own.entry.iter().any(ConstraintEntry::has_no_inherit)),
        conkey: _int2 = own.numbers(cx),
        confkey: _int2 = own.foreign_key().and_then(|key| {
            Some(def::attnums(cx.catalog.tables().get(&key.parent)?, &key.parent_columns))
        }),
        conpfeqop: _oid = own.equalities(cx, |parent, child| (parent, child)),
        conppeqop: _oid = own.equalities(cx, |parent, _| (parent, parent)),
        conffeqop: _oid = own.equalities(cx, |_, child| (child, child)),
        confdelsetcols: _int2 = own.foreign_key().zip(own.numbers(cx)).and_then(|(key, numbers)| {
            nonempty(key.options.delete_columns.iter().map(|position| numbers[*position]))
        }),
        conexclop: _oid = own.exclusion_operators(cx), conbin: pg_node_tree = own.condition(cx),
    }
}

/// A constraint of a table or domain, or a constraint trigger.
pub(super) struct Constraint<'a> {
    oid: u32,
    pub name: RelationName,
    pub code: char,
    deferral: Deferral,
    relation: u32,
    entry: Option<ConstraintEntry<'a>>,
    domain: Option<(RelationId, &'a DomainCheck)>,
}

impl<'a> Constraint<'a> {
    fn new(oid: u32, name: RelationName, code: char) -> Self {
        Constraint { oid, name, code, deferral: Deferral::Never, relation: 0, entry: None, domain: None }
    }

    fn foreign_key(&self) -> Option<&'a ForeignKey> {
        self.entry.as_ref()?.foreign_key()
    }

    fn parent(&self) -> Option<u32> {
        self.entry.as_ref()?.parent
    }

    fn index(&self, cx: &Context<'_>) -> Option<u32> {
        match &self.entry.as_ref()?.kind {
            ConstraintKind::Index(index) => Some(index.oid),
            _ => IndexEntry::referenced_by(cx.catalog, self.foreign_key()?).map(|index| index.oid),
        }
    }

    fn numbers(&self, cx: &Context<'_>) -> Option<Vec<i16>> {
        let entry = self.entry.as_ref()?;
        match &entry.kind {
            ConstraintKind::Index(index) => Some(key_numbers(index)),
            _ => nonempty(entry.owner.attnums(&columns(cx, entry))),
        }
    }

    /// Returns an equality operator for each column of a foreign key. `operands` chooses between the types of the
    /// referenced and the referencing column.
    fn equalities(&self, cx: &Context<'_>, operands: fn(TypeId, TypeId) -> (TypeId, TypeId)) -> Option<Vec<u32>> {
        let key = self.foreign_key()?;
        let child = self.entry.as_ref()?.owner.table;
        let parent = cx.catalog.tables().get(&key.parent)?;
        let ty =
            |table: &Table, id: &ColumnId| Some(Attribute::of_column(cx, &table.columns[table.position(*id)?]).ty.id);
        nonempty(key.parent_columns.iter().zip(&key.columns).filter_map(|(referenced, referencing)| {
            let (left, right) = operands(ty(parent, referenced)?, ty(child, referencing)?);
            Some(operator_classes::operator_oid("=", left, right))
        }))
    }

    fn exclusion_operators(&self, cx: &Context<'_>) -> Option<Vec<u32>> {
        let ConstraintKind::Index(index) = &self.entry.as_ref()?.kind else { return None };
        index.definition.is_exclusion().then(|| {
            of_keys(cx, index, |key, column| {
                operator_classes::operator_oid(key.operator.as_deref().unwrap_or("="), column.ty.id, column.ty.id)
            })
        })
    }

    pub fn condition(&self, cx: &Context<'_>) -> Option<String> {
        match self.domain {
            Some((domain, check)) => Some(print::domain_condition(cx.reader, domain, check, false)),
            None => print::check_condition(cx.reader, self.entry.as_ref()?, false),
        }
    }
}

pub(super) fn constraints<'a>(cx: &Context<'a>) -> Vec<Constraint<'a>> {
    let mut all = vec![];
    for entry in cx.entries().flat_map(TableEntry::constraints) {
        let own = Constraint::new(entry.oid, entry.owner.table.name.sibling(&entry.name), entry.catalog_code());
        all.push(Constraint { deferral: entry.deferral(), relation: entry.owner.oid(), entry: Some(entry), ..own });
    }
    for ty in cx.types() {
        for check in domain_checks(ty) {
            let own = Constraint::new(check.oid, ty.name.sibling(&check.name), 'c');
            all.push(Constraint { domain: Some((ty.id, check)), ..own });
        }
    }
    for entry in triggers(cx) {
        let own = Constraint::new(entry.oid, entry.relation_name.sibling(entry.trigger.declared_name()), 't');
        all.extend(entry.trigger.constraint.map(|deferral| Constraint { deferral, relation: entry.relation, ..own }));
    }
    all
}

/// Returns the columns of its own table that a constraint restricts.
pub(super) fn columns(cx: &Context<'_>, constraint: &ConstraintEntry<'_>) -> Vec<ColumnId> {
    match &constraint.kind {
        ConstraintKind::Index(index) => list(index.definition.keys.iter().filter_map(IndexKey::column).copied()),
        ConstraintKind::Foreign(key) => key.columns.clone(),
        ConstraintKind::Check(check) => {
            let used = texts::condition_dependencies(cx.reader, &constraint.object(), &check.expression);
            list(used.into_iter().flatten().filter_map(|object| match object {
                ObjectId::Column(table, column) if table == constraint.owner.table.id => Some(column),
                _ => None,
            }))
        }
    }
}
