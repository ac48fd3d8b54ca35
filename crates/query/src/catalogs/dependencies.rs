//! `pg_depend`, and the comments in `pg_description` and `pg_shdescription`.
//!
//! Invariant: `pg_depend` has every edge that `pg_dump` needs to order a schema. As in PostgreSQL, it has no edges to
//! built-in objects.

use super::attributes::Attribute;
use super::class::{Class, classes};
use super::declare::{declare, list};
use super::table::{Context, Declaration, RowGenerator};
use super::{constraints, large_objects, publications, rules, types};
use crate::system::addresses::{self, Address, class, domain_checks};
use crate::system::auxiliaries;
use crate::system::definitions as def;
use crate::system::members::{ConstraintEntry, ConstraintKind, IndexEntry, TableEntry};
use crate::system::publications::PublishedEntry;
use crate::system::reader::{type_oid, type_ref};
use atoll_model::{
    AuxiliaryDefinition, CollationRef, ColumnId, DictionaryTemplate, FIRST_USER_OID, ObjectId, RelationId,
    RelationName, RoutineBody, RoutineKind, TriggerFunction, TypeKind, TypeRef, array_oid, multirange_oid,
};
use atoll_sql::catalog;
use atoll_sql::types::{Datum, UNACCENT};

/// The dependent object can be dropped separately.
const NORMAL: char = 'n';
/// The dependent object is dropped with the other.
const AUTOMATIC: char = 'a';
/// The dependent object is part of the other.
const INTERNAL: char = 'i';
/// The dependent object is a partition's copy of the other.
const PARTITION: char = 'P';
/// The dependent object is such a copy, and the other is its partition.
const IN_PARTITION: char = 'S';
const EXTENSION: char = 'e';
/// The dependent object is dropped with an extension, but is not its member.
const AUTOMATIC_EXTENSION: char = 'x';

pub(super) fn tables() -> Vec<Declaration> {
    let dependencies = declare! { pg_depend(cx) for (from, to, kind) in edges(cx) =>
        classid: oid = from.class, objid: oid = from.oid, objsubid: int4 = from.column,
        refclassid: oid = to.class, refobjid: oid = to.oid, refobjsubid: int4 = to.column, deptype: char = kind,
    };
    let local = Declaration {
        name: "pg_description",
        columns: "objoid:oid classoid:oid objsubid:int4 description:text",
        rows: RowGenerator::Fallible(|cx| Box::pin(local_comments(cx))),
    };
    let shared = declare! { pg_shdescription(cx)
        for (object, text) in comments(cx, |object| matches!(object, ObjectId::Database(_) | ObjectId::Role(_))) =>
        objoid: oid = object.oid, classoid: oid = object.class, description: text = text,
    };
    vec![dependencies, local, shared]
}

async fn local_comments(cx: Context<'_>) -> atoll_model::Result<Vec<Vec<Datum>>> {
    let mut rows = large_objects::comments(cx).await?;
    for (object, text) in comments(&cx, |object| is_local(&cx, object)) {
        rows.push(vec![
            Datum::Oid(object.oid),
            Datum::Oid(object.class),
            Datum::Int4(object.column.into()),
            text.into(),
        ]);
    }
    Ok(rows)
}

/// Returns true for the objects of the current database.
pub(super) fn is_local(cx: &Context<'_>, object: &ObjectId) -> bool {
    let database = match object {
        ObjectId::Schema(schema) => Some(cx.catalog.schemas().database_of(*schema)),
        _ => object.root().map(|id| crate::system::texts::database_of(cx.catalog, id)),
    };
    database == Some(cx.reader.path.database())
}

fn comments<'a>(cx: &Context<'a>, includes: impl Fn(&ObjectId) -> bool) -> Vec<(Address, &'a str)> {
    let catalog = cx.reader.catalog;
    let schemas = catalog.schemas().keys().copied().filter(|id| cx.scope.has_oid(id.0)).map(ObjectId::Schema);
    let extensions = cx.scope.select(catalog.extensions()).into_iter().map(|(id, _)| ObjectId::Extension(id));
    let mut all = match cx.scope.oids() {
        Some(oids) => list(oids.iter().flat_map(|oid| catalog.objects().comments_of(RelationId(*oid)))),
        None => list(catalog.objects().all_comments()),
    };
    for object in schemas.chain(extensions) {
        if let (None, Some(text)) =
            (catalog.objects().comment_on(&object), addresses::initial_comment(catalog, &object))
        {
            all.push((object, text));
        }
    }
    all.retain(|(object, _)| includes(object));
    list(all.into_iter().filter_map(|(object, text)| Some((Address::of(catalog, &object)?, text))))
}

fn edges(cx: &Context<'_>) -> Vec<(Address, Address, char)> {
    let mut graph = Graph { cx: *cx, edges: vec![] };
    classes(cx).iter().for_each(|class| graph.relation(class));
    graph.types();
    graph.routines_and_rules();
    graph.extensions();
    graph.extension_members();
    graph.extension_dependencies();
    graph.publications();
    graph.auxiliaries();
    graph.texts();
    graph.edges
}

fn relation(oid: u32) -> Address {
    Address::new(class::RELATION, oid)
}

struct Graph<'a> {
    cx: Context<'a>,
    edges: Vec<(Address, Address, char)>,
}

impl Graph<'_> {
    fn add(&mut self, from: Address, to: impl IntoIterator<Item = Address>, kind: char) {
        self.edges.extend(to.into_iter().map(|to| (from, to, kind)));
    }

    fn on_schema(&mut self, from: Address, name: &RelationName) {
        self.add(from, [Address::new(class::SCHEMA, name.schema().0)], NORMAL);
    }

    fn on_type(&mut self, from: Address, ty: TypeRef) {
        self.add(from, self.cx.reader.defined_type(ty).map(|_| Address::new(class::TYPE, type_oid(ty))), NORMAL);
    }

    /// Adds edges to some columns of a table or partition, or to the whole of it if there are none.
    fn on_columns(&mut self, from: Address, entry: TableEntry<'_>, columns: &[ColumnId], kind: char) {
        let numbers = if columns.is_empty() { vec![0] } else { entry.attnums(columns) };
        self.add(from, numbers.into_iter().map(|number| Address::column(entry.oid(), number)), kind);
    }

    fn relation(&mut self, class: &Class<'_>) {
        let own = relation(class.oid);
        let catalog = self.cx.reader.catalog;
        if let Some(index) = &class.index {
            if !index.is_constraint {
                let columns = list(index.definition.columns().copied());
                self.on_columns(own, index.owner, &columns, AUTOMATIC);
            }
            self.add(own, index.parent.map(|_| relation(index.owner.oid())), IN_PARTITION);
            return self.add(own, index.parent.map(relation), PARTITION);
        }
        if class.kind != 'c' {
            self.on_schema(own, &class.name);
        }
        self.add(own, class.row_definition().map(|ty| Address::new(class::TYPE, ty.0)), NORMAL);
        self.add(own, class.parent().map(relation), AUTOMATIC);
        if matches!(class.kind, 'v' | 'm') {
            self.add(Address::new(class::RULE, class.oid), [own], INTERNAL);
        }
        if let Some((table, column)) = catalog.sequences().get(&class.id).and_then(|sequence| sequence.owned_by) {
            let kind = if is_identity_sequence(&self.cx, class.id) { INTERNAL } else { AUTOMATIC };
            self.add(own, Address::of(catalog, &ObjectId::Column(table, column)), kind);
        }
        Attribute::of(&self.cx, class).iter().for_each(|column| self.column(class, column));
        class.table.into_iter().flat_map(|entry| entry.constraints()).for_each(|own| self.constraint(&own));
    }

    fn column(&mut self, class: &Class<'_>, column: &Attribute<'_>) {
        let own = Address::column(class.oid, column.number);
        self.on_type(own, type_ref(column.ty.oid()));
        if let Some(CollationRef::Defined(id)) = column.collation {
            self.add(own, [Address::new(class::COLLATION, id.0)], NORMAL);
        }
        if column.has_default(self.cx.catalog, class) {
            let default = Address::default_of(class.oid, column.number);
            self.add(default, [own], if column.is_generated() { INTERNAL } else { AUTOMATIC });
            self.add(default, column.sequence().map(|id| relation(id.0)), NORMAL);
        }
    }

    fn constraint(&mut self, constraint: &ConstraintEntry<'_>) {
        let own = Address::new(class::CONSTRAINT, constraint.oid);
        let catalog = self.cx.reader.catalog;
        let columns = match &constraint.kind {
            ConstraintKind::Index(index) => {
                self.add(relation(index.oid), [own], INTERNAL);
                self.add(own, constraint.parent.map(|oid| Address::new(class::CONSTRAINT, oid)), PARTITION);
                self.add(own, constraint.parent.map(|_| relation(constraint.owner.oid())), IN_PARTITION);
                list(index.definition.columns().copied())
            }
            ConstraintKind::Foreign(key) => {
                if let Some(index) = IndexEntry::referenced_by(catalog, key) {
                    self.on_columns(own, index.owner, &key.parent_columns, NORMAL);
                    self.add(own, [relation(index.oid)], NORMAL);
                }
                key.columns.clone()
            }
            ConstraintKind::Check(_) => constraints::columns(&self.cx, constraint),
        };
        self.on_columns(own, constraint.owner, &columns, AUTOMATIC);
    }

    fn types(&mut self) {
        let reader = self.cx.reader;
        let ty = |oid| Address::new(class::TYPE, oid);
        for entry in types::entries(&self.cx) {
            let (Some(id), own) = (type_ref(entry.oid).object(), ty(entry.oid)) else { continue };
            match entry.kind {
                'b' => self.add(own, [ty(entry.element)], INTERNAL),
                'm' => self.add(own, [ty(id.0)], INTERNAL),
                'c' if reader.catalog.types().contains_key(&id) => self.add(relation(id.0), [own], INTERNAL),
                'c' => self.add(own, [relation(id.0)], INTERNAL),
                _ => {}
            }
        }
        for defined in self.cx.types() {
            let own = ty(defined.id.0);
            self.on_schema(own, &defined.name);
            defined.components().into_iter().for_each(|component| self.on_type(own, component));
            for check in domain_checks(defined) {
                self.add(Address::new(class::CONSTRAINT, check.oid), [own], AUTOMATIC);
            }
        }
        for collation in reader.catalog.collations().values().filter(|collation| reader.contains(&collation.name)) {
            self.on_schema(Address::new(class::COLLATION, collation.id.0), &collation.name);
        }
    }

    fn routines_and_rules(&mut self) {
        let reader = self.cx.reader;
        let routine = |id: RelationId| Address::new(class::ROUTINE, id.0);
        for defined in self.cx.routines_and_operators() {
            let Some(own) = Address::of(reader.catalog, &ObjectId::Routine(defined.id)) else { continue };
            if defined.kind != RoutineKind::Cast {
                self.on_schema(own, &defined.name);
            }
            if matches!(defined.body, RoutineBody::PlPgSql(_)) {
                self.add(own, [Address::new(class::LANGUAGE, def::PLPGSQL_LANGUAGE)], NORMAL);
            }
            defined.types().for_each(|ty| self.on_type(own, *ty));
            self.add(own, defined.support_functions().map(routine), NORMAL);
        }
        for entry in rules::triggers(&self.cx) {
            let own = Address::new(class::TRIGGER, entry.oid);
            let trigger = entry.trigger;
            self.add(own, [relation(entry.relation)], AUTOMATIC);
            self.add(own, trigger.referenced_table.map(|id| relation(id.0)), AUTOMATIC);
            self.add(own, entry.parent.map(|parent| Address::new(class::TRIGGER, parent)), PARTITION);
            self.add(own, entry.parent.map(|_| relation(entry.relation)), IN_PARTITION);
            if trigger.constraint.is_some() {
                self.add(Address::new(class::CONSTRAINT, entry.oid), [own], INTERNAL);
            }
            if let TriggerFunction::Routine(id) = trigger.function {
                self.add(own, [routine(id)], NORMAL);
            }
        }
        for (table, policy) in rules::policies(&self.cx) {
            self.add(Address::new(class::POLICY, policy.id.0), [relation(table.id.0)], AUTOMATIC);
        }
    }

    fn extensions(&mut self) {
        let reader = self.cx.reader;
        let plpgsql = Address::new(class::EXTENSION, def::PLPGSQL_EXTENSION);
        self.add(Address::new(class::LANGUAGE, def::PLPGSQL_LANGUAGE), [plpgsql], EXTENSION);
        // `pg_dump` skips a schema that it does not know only if the schema belongs to an extension.
        self.add(Address::new(class::SCHEMA, def::ATOLL), [plpgsql], EXTENSION);
        for installed in reader.catalog.extensions().values().filter(|extension| reader.contains(&extension.name)) {
            let own = Address::new(class::EXTENSION, installed.id.0);
            self.on_schema(own, &installed.name);
            self.add(own, installed.requires().iter().map(|id| Address::new(class::EXTENSION, id.0)), NORMAL);
            let Some(extension) = catalog::extension_named(&installed.name) else { continue };
            let types = extension.types().map(|ty| Address::new(class::TYPE, ty.id.oid()));
            let functions = extension.functions().map(|function| Address::new(class::ROUTINE, function.oid));
            let operators = extension.operators().map(|operator| Address::new(class::OPERATOR, operator.oid));
            types.chain(functions).chain(operators).for_each(|member| self.add(member, [own], EXTENSION));
            if extension.name == "unaccent" {
                self.add(Address::new(class::DICTIONARY, UNACCENT), [own], EXTENSION);
                self.add(Address::new(class::TEMPLATE, def::UNACCENT_TEMPLATE), [own], EXTENSION);
            }
        }
    }

    fn extension_members(&mut self) {
        let catalog = self.cx.reader.catalog;
        for (id, member) in self.cx.scope.select(catalog.extension_members()) {
            let extension =
                catalog.extensions().get(&member.extension).filter(|own| self.cx.reader.contains(&own.name));
            let Some((extension, object)) = extension.zip(catalog.objects().member(id)) else { continue };
            let mut types = match object {
                ObjectId::Type(_) => vec![array_oid(id.0)],
                ObjectId::Relation(_) if catalog.sequences().contains_key(&id) => vec![],
                ObjectId::Relation(_) | ObjectId::Fragment(..) => vec![id.0, array_oid(id.0)],
                _ => vec![],
            };
            if catalog.types().get(&id).is_some_and(|ty| matches!(ty.kind, TypeKind::Range { .. })) {
                types.extend([multirange_oid(id.0), array_oid(multirange_oid(id.0))]);
            }
            let types = types.into_iter().map(|oid| Address::new(class::TYPE, oid));
            for own in Address::of(catalog, &object).into_iter().chain(types) {
                self.add(own, [Address::new(class::EXTENSION, extension.id.0)], EXTENSION);
            }
        }
    }

    fn extension_dependencies(&mut self) {
        let cx = self.cx;
        let catalog = self.cx.reader.catalog;
        let dependencies = catalog.annotations().extension_dependencies.iter();
        for (object, extension) in dependencies.filter(|(own, _)| is_local(&cx, own)) {
            let Some(own) = Address::of(catalog, object) else { continue };
            self.add(own, [Address::new(class::EXTENSION, extension.0)], AUTOMATIC_EXTENSION);
        }
    }

    fn publications(&mut self) {
        let publication = |id: RelationId| Address::new(class::PUBLICATION, id.0);
        for (member, entry) in PublishedEntry::members(self.cx.reader) {
            let own = Address::new(class::PUBLICATION_MEMBER, member.id.0);
            let oid = entry.relation.oid();
            self.add(own, [publication(member.publication), relation(oid)], AUTOMATIC);
            self.add(own, entry.column_numbers().into_iter().flatten().map(|at| Address::column(oid, at)), NORMAL);
        }
        for (id, parent, schema) in publications::schemas(&self.cx) {
            let own = Address::new(class::PUBLICATION_SCHEMA, id.0);
            self.add(own, [publication(parent), Address::new(class::SCHEMA, schema.0)], AUTOMATIC);
        }
    }

    fn auxiliaries(&mut self) {
        let reader = self.cx.reader;
        for object in auxiliaries::all(reader) {
            let Some(own) = Address::of(reader.catalog, &ObjectId::Auxiliary(object.id)) else { continue };
            self.add(own, object.schema.map(|schema| Address::new(class::SCHEMA, schema.0)), NORMAL);
            match &object.definition {
                AuxiliaryDefinition::Statistics(statistics) => {
                    let columns = statistics.columns.iter().map(|column| ObjectId::Column(statistics.table, *column));
                    self.add(own, columns.filter_map(|column| Address::of(reader.catalog, &column)), AUTOMATIC);
                    self.add(own, statistics.columns.is_empty().then(|| relation(statistics.table.0)), AUTOMATIC);
                }
                AuxiliaryDefinition::EventTrigger(trigger) => {
                    self.add(own, [Address::new(class::ROUTINE, trigger.function.0)], NORMAL);
                }
                AuxiliaryDefinition::Configuration(mappings) => {
                    let mut used = list(mappings.values().flatten().copied());
                    used.retain(|oid| *oid == UNACCENT || *oid >= FIRST_USER_OID);
                    used.sort_unstable();
                    used.dedup();
                    self.add(own, used.into_iter().map(|oid| Address::new(class::DICTIONARY, oid)), NORMAL);
                }
                AuxiliaryDefinition::Dictionary(dictionary) => {
                    let template = Address::new(class::TEMPLATE, def::UNACCENT_TEMPLATE);
                    self.add(own, (dictionary.template == DictionaryTemplate::Unaccent).then_some(template), NORMAL);
                }
            }
        }
    }

    fn texts(&mut self) {
        let cx = self.cx;
        let catalog = self.cx.reader.catalog;
        for (object, used) in cx.text_dependencies().iter().filter(|(own, _)| is_local(&cx, own)) {
            let own = match (object, Address::of(catalog, object)) {
                (_, None) => continue,
                (ObjectId::Relation(id), _) => Address::new(class::RULE, id.0),
                (ObjectId::Column(..), Some(own)) => Address::default_of(own.oid, own.column),
                (_, Some(own)) => own,
            };
            let used = list(used.iter().filter_map(|used| Address::of(catalog, used)));
            let has_columns = |whole: &Address| used.iter().any(|own| own.column != 0 && relation(own.oid) == *whole);
            for used in used.iter().copied().filter(|whole| !has_columns(whole)) {
                let is_indexed = matches!(object, ObjectId::Index(..) | ObjectId::Auxiliary(_)) && used.column != 0;
                self.add(own, [used], if is_indexed { AUTOMATIC } else { NORMAL });
            }
        }
    }
}

/// Returns true for the sequence of an identity column.
pub(super) fn is_identity_sequence(cx: &Context<'_>, id: RelationId) -> bool {
    let column = || {
        let (table, column) = cx.catalog.sequences().get(&id)?.owned_by?;
        cx.catalog.tables().get(&table)?.columns.iter().find(|own| own.id == column)
    };
    column().is_some_and(|column| cx.catalog.sequences().is_identity(column))
}
