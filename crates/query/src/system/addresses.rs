//! The addresses by which `pg_depend` and `pg_description` identify objects.
//!
//! Invariant: [`Address::object`] is the inverse of [`Address::of`] for every object that can have a comment.

use super::definitions::{column_number, role_by_oid, role_oid};
use super::members::{ConstraintEntry, IndexEntry, TableEntry};
use atoll_model::{
    AuxiliaryKind, Catalog, DatabaseId, DomainCheck, ObjectId, PUBLIC_SCHEMA, RelationId, RoutineKind, SchemaId,
    Securable, Tag, Trigger, TypeKind, UserType,
};

/// The OIDs of the system tables that list objects.
pub(crate) mod class {
    pub const CAST: u32 = 2605;
    pub const COLLATION: u32 = 3456;
    pub const CONFIGURATION: u32 = 3602;
    pub const CONSTRAINT: u32 = 2606;
    pub const DATABASE: u32 = 1262;
    pub const DEFAULT: u32 = 2604;
    pub const DICTIONARY: u32 = 3600;
    pub const EVENT_TRIGGER: u32 = 3466;
    pub const EXTENSION: u32 = 3079;
    pub const LANGUAGE: u32 = 2612;
    pub const OPERATOR: u32 = 2617;
    pub const POLICY: u32 = 3256;
    pub const PUBLICATION: u32 = 6104;
    pub const PUBLICATION_MEMBER: u32 = 6106;
    pub const PUBLICATION_SCHEMA: u32 = 6237;
    pub const RELATION: u32 = 1259;
    pub const ROLE: u32 = 1260;
    pub const ROUTINE: u32 = 1255;
    pub const RULE: u32 = 2618;
    pub const SCHEMA: u32 = 2615;
    pub const STATISTICS: u32 = 3381;
    pub const TEMPLATE: u32 = 3764;
    pub const TRIGGER: u32 = 2620;
    pub const TYPE: u32 = 1247;
}

/// A system table, the OID of an object in it, and the number of a column or 0.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Address {
    pub class: u32,
    pub oid: u32,
    pub column: i16,
}

impl Address {
    pub fn new(class: u32, oid: u32) -> Self {
        Address { class, oid, column: 0 }
    }

    pub fn column(relation: u32, column: i16) -> Self {
        Address { class: class::RELATION, oid: relation, column }
    }

    /// Returns the address of a column's default.
    pub fn default_of(relation: u32, column: i16) -> Self {
        Address::new(class::DEFAULT, 0xC000_0000 | (relation << 11) | u32::from(column.unsigned_abs()))
    }

    /// The inverse of [`Address::default_of`].
    pub fn column_of_default(self) -> Self {
        Address::column((self.oid & !0xC000_0000) >> 11, (self.oid & 0x7FF) as i16)
    }

    /// Returns the relations whose defaults may have an OID. It keeps only the low bits of a relation's ID.
    pub fn relations_of_default(catalog: &Catalog, oid: u32) -> impl Iterator<Item = u32> {
        let lowest = Address::new(class::DEFAULT, oid).column_of_default().oid;
        (lowest..catalog.next_id()).step_by(1 << 19).filter(move |_| oid >= 0xC000_0000)
    }

    /// Returns `None` for the objects that PostgreSQL's catalogs do not list.
    pub fn of(catalog: &Catalog, object: &ObjectId) -> Option<Self> {
        let (class, oid) = match object {
            ObjectId::Database(id) => (class::DATABASE, id.0),
            ObjectId::Role(name) => (class::ROLE, role_oid(catalog, name)),
            ObjectId::Schema(id) => (class::SCHEMA, id.0),
            ObjectId::Extension(id) => (class::EXTENSION, id.0),
            ObjectId::Relation(id) => (class::RELATION, catalog.relation_name(*id).map(|_| id.0)?),
            ObjectId::Fragment(id, name) => {
                (class::RELATION, catalog.tables().get(id)?.fragments.iter().find(|own| own.name == *name)?.oid())
            }
            ObjectId::Consumer(_) => return None,
            ObjectId::Column(id, column) => return Some(Address::column(id.0, column_number(catalog, *id, *column)?)),
            ObjectId::Default(id, column) => {
                return Some(Address::default_of(id.0, column_number(catalog, *id, *column)?));
            }
            ObjectId::Index(id, name) => {
                let indexes = TableEntry::declaring(catalog, *id, name)?.indexes();
                (class::RELATION, indexes.iter().find(|own| own.name == *name)?.oid)
            }
            ObjectId::Constraint(id, name) => {
                match TableEntry::declaring(catalog, *id, name).map(TableEntry::constraints) {
                    Some(constraints) => (class::CONSTRAINT, constraints.iter().find(|own| own.name == *name)?.oid),
                    None => (
                        class::CONSTRAINT,
                        domain_checks(catalog.types().get(id)?).iter().find(|own| own.name == *name)?.oid,
                    ),
                }
            }
            ObjectId::Trigger(id, name) => {
                (class::TRIGGER, catalog.triggers().of(*id).iter().find(|own| own.name == *name)?.id.0)
            }
            ObjectId::Policy(id, name) => {
                (class::POLICY, catalog.row_security().policies_of(*id).iter().find(|own| own.name == *name)?.id.0)
            }
            ObjectId::Type(id) => (class::TYPE, id.0),
            ObjectId::Routine(id) => match catalog.routines().get(id)?.kind {
                RoutineKind::Operator => (class::OPERATOR, id.0),
                RoutineKind::Cast => (class::CAST, id.0),
                _ => (class::ROUTINE, id.0),
            },
            ObjectId::Collation(id) => (class::COLLATION, id.0),
            ObjectId::Auxiliary(id) => match catalog.auxiliaries().get(id)?.kind() {
                AuxiliaryKind::Statistics => (class::STATISTICS, id.0),
                AuxiliaryKind::EventTrigger => (class::EVENT_TRIGGER, id.0),
                AuxiliaryKind::Configuration => (class::CONFIGURATION, id.0),
                AuxiliaryKind::Dictionary => (class::DICTIONARY, id.0),
            },
            ObjectId::Publication(id) => (class::PUBLICATION, id.0),
            ObjectId::PublicationMember(_, id) => (class::PUBLICATION_MEMBER, id.0),
        };
        Some(Address::new(class, oid))
    }

    /// Returns the object at this address. It need not exist.
    pub fn object(self, catalog: &Catalog) -> Option<ObjectId> {
        let oid = self.oid;
        let id = RelationId(self.oid);
        Some(match self.class {
            class::DATABASE => ObjectId::Database(DatabaseId(oid)),
            class::ROLE => ObjectId::Role(role_by_oid(catalog, oid)?.to_owned()),
            class::SCHEMA => ObjectId::Schema(SchemaId(oid)),
            class::EXTENSION => ObjectId::Extension(id),
            class::RELATION if self.column != 0 => {
                ObjectId::Column(id, catalog.objects().columns_of(id).get(usize::try_from(self.column).ok()? - 1)?.0)
            }
            class::RELATION if catalog.relation_name(id).is_some() => ObjectId::Relation(id),
            class::RELATION => match IndexEntry::find(catalog, oid) {
                Some(index) => index.parent.is_none().then(|| index.object())?,
                None => TableEntry::find(catalog, oid)
                    .map(|own| ObjectId::Fragment(own.table.id, own.name().to_string()))?,
            },
            class::CONSTRAINT => match ConstraintEntry::find(catalog, oid) {
                Some(constraint) => constraint.parent.is_none().then(|| constraint.object())?,
                None => {
                    find_domain_check(catalog, oid).map(|(ty, check)| ObjectId::Constraint(ty, check.name.clone()))?
                }
            },
            class::TRIGGER => {
                find_trigger(catalog, oid).map(|(table, own)| ObjectId::Trigger(table, own.name.clone()))?
            }
            class::POLICY => catalog.tags().ids(Tag::Part(oid)).into_iter().find_map(|table| {
                let policy = catalog.row_security().policies_of(table).iter().find(|own| own.id == id)?;
                Some(ObjectId::Policy(table, policy.name.clone()))
            })?,
            class::TYPE => ObjectId::Type(id),
            class::ROUTINE | class::OPERATOR | class::CAST => ObjectId::Routine(id),
            class::COLLATION => ObjectId::Collation(id),
            class::STATISTICS | class::EVENT_TRIGGER | class::CONFIGURATION | class::DICTIONARY => {
                ObjectId::Auxiliary(id)
            }
            class::PUBLICATION => ObjectId::Publication(id),
            class::PUBLICATION_MEMBER => ObjectId::PublicationMember(*catalog.tags().ids(Tag::Part(oid)).first()?, id),
            _ => return None,
        })
    }
}

/// Returns the constraints of a domain, and none for any other type.
pub(crate) fn domain_checks(ty: &UserType) -> &[DomainCheck] {
    if let TypeKind::Domain(domain) = &ty.kind { &domain.checks } else { &[] }
}

pub(crate) fn find_domain_check(catalog: &Catalog, oid: u32) -> Option<(RelationId, &DomainCheck)> {
    let ty = catalog.types().get(catalog.tags().ids(Tag::Part(oid)).first()?)?;
    Some((ty.id, domain_checks(ty).iter().find(|check| check.oid == oid)?))
}

pub(crate) fn find_trigger(catalog: &Catalog, oid: u32) -> Option<(RelationId, &Trigger)> {
    let id = *catalog.tags().ids(Tag::Part(oid)).first()?;
    Some((id, &**catalog.triggers().of(id).iter().find(|trigger| trigger.id.0 == oid)?))
}

/// Returns the comment that an object has until COMMENT ON replaces it.
pub(crate) fn initial_comment(catalog: &Catalog, object: &ObjectId) -> Option<&'static str> {
    match object {
        ObjectId::Schema(id) => (catalog.schemas().get(id)?.name == PUBLIC_SCHEMA).then_some("standard public schema"),
        ObjectId::Extension(id) => {
            Some(atoll_sql::catalog::extension_named(&catalog.extensions().get(id)?.name)?.description)
        }
        _ => None,
    }
}

/// Returns the object to which an owner or an access list belongs.
pub fn object_of(catalog: &Catalog, object: Securable) -> ObjectId {
    match object {
        Securable::Database(id) => ObjectId::Database(id),
        Securable::Schema(id) => ObjectId::Schema(id),
        Securable::Column(id, column) => ObjectId::Column(id, column),
        Securable::Relation(id) if catalog.types().contains_key(&id) => ObjectId::Type(id),
        Securable::Relation(id) if catalog.routines().contains_key(&id) => ObjectId::Routine(id),
        Securable::Relation(id) if catalog.collations().contains_key(&id) => ObjectId::Collation(id),
        Securable::Relation(id) if catalog.extensions().contains_key(&id) => ObjectId::Extension(id),
        Securable::Relation(id) if catalog.publications().contains_key(&id) => ObjectId::Publication(id),
        Securable::Relation(id) if catalog.auxiliaries().contains_key(&id) => ObjectId::Auxiliary(id),
        Securable::Relation(id) => ObjectId::Relation(id),
    }
}
