//! References to objects, and the statements that apply to many kinds of objects.
//!
//! Invariant: the kind of an object determines the variant of its name.

use crate::syntax::tree::{EndpointName, FunctionSignature, Name, QualifiedName, RoleName, TypeName};
use smol_str::SmolStr;

phrases! {
    ObjectKind {
        Table = "TABLE",
        View = "VIEW",
        MaterializedView = "MATERIALIZED VIEW",
        Index = "INDEX",
        Sequence = "SEQUENCE",
        Schema = "SCHEMA",
        Database = "DATABASE",
        Type = "TYPE",
        Domain = "DOMAIN",
        Function = "FUNCTION",
        Procedure = "PROCEDURE",
        Routine = "ROUTINE",
        Aggregate = "AGGREGATE",
        Operator = "OPERATOR",
        Cast = "CAST",
        Trigger = "TRIGGER",
        Policy = "POLICY",
        Extension = "EXTENSION",
        Collation = "COLLATION",
        Publication = "PUBLICATION",
        Statistics = "STATISTICS",
        EventTrigger = "EVENT TRIGGER",
        TextSearchConfiguration = "TEXT SEARCH CONFIGURATION",
        TextSearchDictionary = "TEXT SEARCH DICTIONARY",
        Role = "ROLE",
        Column = "COLUMN",
        Constraint = "CONSTRAINT",
        Site = "SITE",
        Topic = "TOPIC",
        Consumer = "CONSUMER",
        Endpoint = "ENDPOINT",
        // The remaining kinds appear only in GRANT and REVOKE.
        Language = "LANGUAGE",
        Tablespace = "TABLESPACE",
        ForeignDataWrapper = "FOREIGN DATA WRAPPER",
        ForeignServer = "FOREIGN SERVER",
        LargeObject = "LARGE OBJECT",
        Parameter = "PARAMETER",
    }
}

#[derive(Clone, PartialEq, Debug)]
pub struct Object {
    pub kind: ObjectKind,
    pub name: ObjectName,
}

#[derive(Clone, PartialEq, Debug)]
pub enum ObjectName {
    /// The name of most kinds of objects. A column is qualified by its table.
    Plain(QualifiedName),
    /// A type or domain.
    Type(Box<TypeName>),
    /// A function, procedure or routine.
    Function(Box<FunctionSignature>),
    /// A trigger, policy or constraint: `name ON [DOMAIN] parent`.
    Member {
        name: Name,
        parent: QualifiedName,
        on_domain: bool,
    },
    /// An operator with the types of its one or two operands.
    Operator(QualifiedName, Vec<TypeName>),
    /// A cast with its source and target types.
    Cast(Box<[TypeName; 2]>),
    Endpoint(EndpointName),
    /// The number of a large object.
    Number(SmolStr),
}

/// An ALTER statement that is the same for many kinds of objects. For a relation, OWNER TO is a subcommand of
/// [`AlterTable`](super::AlterTable) instead.
#[derive(Clone, PartialEq, Debug)]
pub struct AlterObject {
    pub object: Object,
    pub if_exists: bool,
    /// `ALTER TABLE ONLY`
    pub only: bool,
    pub action: ObjectAction,
}

#[derive(Clone, PartialEq, Debug)]
pub enum ObjectAction {
    Rename(Name),
    /// RENAME COLUMN, or RENAME ATTRIBUTE of a composite type. Only the latter can cascade.
    RenameColumn {
        from: Name,
        to: Name,
        cascade: bool,
    },
    RenameConstraint {
        from: Name,
        to: Name,
    },
    SetSchema(Name),
    OwnerTo(RoleName),
    /// `[NO] DEPENDS ON EXTENSION`
    DependsOnExtension {
        extension: Name,
        negated: bool,
    },
    /// REFRESH VERSION of a collation.
    RefreshVersion,
}

#[derive(Clone, PartialEq, Debug)]
pub struct DropObjects {
    pub kind: ObjectKind,
    pub names: Vec<ObjectName>,
    pub if_exists: bool,
    pub cascade: bool,
    /// DROP INDEX CONCURRENTLY
    pub concurrently: bool,
    /// `DROP DATABASE … (FORCE)`
    pub force: bool,
}
