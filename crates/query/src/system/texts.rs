//! Binds the SQL texts that the catalog stores, to print them or to find what they refer to.
//!
//! Invariant: a stored text is bound with the path `pg_catalog, public` of its object's database.

use super::naming::Naming;
use super::reader::Reader;
use super::{Relations, with_context};
use crate::names::SearchPath;
use atoll_model::{Catalog, DatabaseId, Error, ObjectId, RelationId, Result, Routine, TypeKind};
use atoll_sql::algebra::Table;
use atoll_sql::definition::{Resolved, Tree};
use atoll_sql::syntax::tree::{BodyStatement, ExprKind, FunctionBody, Statement};
use atoll_sql::syntax::{self, format_domain_check};
use atoll_sql::types::Type;
use std::sync::Arc;

/// The grammar of a text.
#[derive(Clone, Copy, PartialEq)]
enum Form {
    Expression,
    /// An expression over VALUE.
    DomainCheck,
    Statement,
    Return,
    Atomic,
}

/// A parsed text with the scope in which it is bound.
pub(crate) struct StoredText<'a> {
    /// The reader for which the text is written.
    pub source: Reader<'a>,
    form: Form,
    trees: Vec<Tree>,
    rows: Vec<Arc<Table>>,
    target: Option<Type>,
    routine: Option<&'a Routine>,
    /// The names of a view's columns.
    columns: Vec<&'a str>,
}

/// Returns the database of an object.
pub(crate) fn database_of(catalog: &Catalog, id: RelationId) -> DatabaseId {
    if let Some(publication) = catalog.publications().get(&id) {
        return publication.database;
    }
    if let Some(auxiliary) = catalog.auxiliaries().get(&id) {
        return auxiliary.database;
    }
    let name = catalog.relation_name(id).or_else(|| Some(&catalog.types().get(&id)?.name));
    let name = name.or_else(|| Some(&catalog.routines().get(&id)?.name));
    let name = name.or_else(|| Some(&catalog.collations().get(&id)?.name));
    let name = name.or_else(|| Some(&catalog.extensions().get(&id)?.name));
    name.map_or(DatabaseId::DEFAULT, |name| catalog.schemas().database_of(name.schema()))
}

impl<'a> StoredText<'a> {
    /// Parses the text that has the given index among those of `object`. The index matters only for a routine.
    pub fn new(relations: &'a dyn Relations, object: &ObjectId, index: usize, text: &str) -> Result<Self> {
        let catalog = relations.stored();
        let missing = || Error::internal(format!("{object:?} has no definition"));
        let id = object.root().ok_or_else(missing)?;
        let path = SearchPath::stored(catalog, database_of(catalog, id));
        let source = Reader::new(relations, path);
        let (trees, rows, target, routine, columns) = Default::default();
        let mut stored = StoredText { source, form: Form::Expression, trees, rows, target, routine, columns };
        stored.enter(object, id, index).ok_or_else(missing)?;
        stored.parse(text)?;
        Ok(stored)
    }

    /// Sets the form and the scope.
    fn enter(&mut self, object: &ObjectId, id: RelationId, index: usize) -> Option<()> {
        let Reader { catalog, relations, .. } = self.source;
        let row = || relations.table(catalog.relation_name(id)?);
        match (object, catalog.types().get(&id).map(|ty| &ty.kind)) {
            (ObjectId::Type(_), Some(TypeKind::Domain(domain))) => self.target = relations.resolve_type(domain.base),
            (_, Some(TypeKind::Domain(domain))) => {
                (self.form, self.rows) = (Form::DomainCheck, vec![relations.domain_row(domain.base)?]);
            }
            (ObjectId::Relation(_) | ObjectId::Consumer(_), _) => {
                self.form = Form::Statement;
                self.columns = catalog.objects().columns_of(id).into_iter().map(|(_, name)| name).collect();
            }
            (ObjectId::Routine(_), _) => {
                let routine: &Routine = catalog.routines().get(&id)?;
                match routine.parameters.iter().filter(|parameter| parameter.default.is_some()).nth(index) {
                    Some(parameter) => {
                        self.target = relations.resolve_type(parameter.ty).filter(|ty| !ty.id.is_polymorphic())
                    }
                    None => (self.form, self.routine) = (Form::Return, Some(routine)),
                }
            }
            (ObjectId::Auxiliary(_), _) => {
                let table = catalog.auxiliaries().get(&id)?.statistics()?.table;
                self.rows.push(relations.table(catalog.relation_name(table)?)?);
            }
            (ObjectId::Trigger(..), _) => {
                let row = row()?;
                self.rows = ["old", "new"].map(|name| Arc::new(Table { name: name.into(), ..(*row).clone() })).into();
            }
            // A hidden column has an expression of a partition key.
            (ObjectId::Column(_, column), _) if catalog.objects().column_name(id, *column).is_none() => {
                self.rows.push(row()?)
            }
            (ObjectId::Default(_, column) | ObjectId::Column(_, column), _) => {
                let row = row()?;
                let number = super::definitions::column_number(catalog, id, *column)?;
                self.target = Some(row.columns.get(usize::try_from(number - 1).ok()?)?.ty.clone());
                self.rows.extend(matches!(object, ObjectId::Column(..)).then_some(row));
            }
            _ => self.rows.push(row()?),
        }
        Some(())
    }

    fn parse(&mut self, text: &str) -> Result<()> {
        match self.form {
            Form::Expression | Form::DomainCheck => self.trees.push(Tree::Expression(syntax::parse_expression(text)?)),
            Form::Statement => {
                for parsed in syntax::parse(text)? {
                    if let Statement::Dml(statement) = parsed.statement {
                        self.trees.push(Tree::Statement(statement));
                    }
                }
            }
            Form::Return | Form::Atomic => match syntax::parse_function_body(text)? {
                FunctionBody::Return(value) => self.trees.push(Tree::Expression(value)),
                FunctionBody::Atomic(statements) => {
                    self.form = Form::Atomic;
                    self.trees.extend(statements.into_iter().map(|statement| match statement {
                        BodyStatement::Return(value) => Tree::Expression(*value),
                        BodyStatement::Dml(statement) => Tree::Statement(statement),
                    }));
                }
            },
        }
        Ok(())
    }

    /// Removes the first `guards` operands, which limit a condition to one partition. Returns `None` if no more remain.
    fn without_guards(mut self, guards: usize) -> Option<Self> {
        if let ([Tree::Expression(condition)], 1..) = (self.trees.as_mut_slice(), guards) {
            let (ExprKind::And(operands) | ExprKind::Or(operands)) = &mut condition.kind else { return None };
            operands.drain(..guards.min(operands.len()));
            if operands.len() <= 1 {
                *condition = operands.pop()?;
            }
        }
        Some(self)
    }

    pub fn resolve(&self) -> Result<Vec<Resolved>> {
        with_context(self.source.relations, &self.source.path, self.routine, |context| {
            self.trees
                .iter()
                .map(|tree| Resolved::new(context, tree.clone(), &self.rows, self.target.as_ref()))
                .collect()
        })
    }

    /// Returns the text to store for `target`, and the objects that it refers to.
    pub fn translate(&self, target: &Reader<'_>) -> Result<(String, Vec<ObjectId>)> {
        let mut naming = Naming::new(&self.source, target);
        let trees: Vec<Tree> = self.resolve()?.into_iter().map(|resolved| resolved.renamed(&mut naming)).collect();
        Ok((self.join(&trees, Tree::to_string), naming.found))
    }

    /// Returns a text to store in which the arguments of calls have their implicit casts.
    pub fn with_casts(&self) -> Result<String> {
        let mut naming = Naming::new(&self.source, &self.source);
        let explicit = |resolved: Resolved| resolved.explicit(&mut naming, self.source.settings);
        Ok(self.join(&self.resolve()?.into_iter().map(explicit).collect::<Vec<_>>(), Tree::to_string))
    }

    /// Returns the text that PostgreSQL would show to `reader`.
    fn display(&self, reader: &Reader<'_>, pretty: bool) -> Result<String> {
        let mut naming = Naming::new(&self.source, reader);
        let explicit =
            |resolved: Resolved| resolved.explicit(&mut naming, self.source.settings).with_columns(&self.columns);
        let trees: Vec<Tree> = self.resolve()?.into_iter().map(explicit).collect();
        Ok(self.join(&trees, |tree| match tree {
            Tree::Expression(condition) if self.form == Form::DomainCheck => format_domain_check(condition, pretty),
            _ => tree.format(pretty),
        }))
    }

    fn join(&self, trees: &[Tree], format: impl Fn(&Tree) -> String) -> String {
        let parts = trees.iter().map(|tree| match (self.form, tree) {
            (Form::Return, _) => format!("RETURN {}", format(tree)),
            (Form::Atomic, Tree::Expression(_)) => format!(" RETURN {};\n", format(tree)),
            (Form::Atomic, Tree::Statement(_)) => format(tree) + ";\n",
            _ => format(tree),
        });
        let text: String = parts.collect();
        if self.form == Form::Atomic { format!("BEGIN ATOMIC\n{text}END") } else { text }
    }
}

/// Prints one of an object's texts as PostgreSQL does. A text that no longer binds is returned as it is.
pub(crate) fn show(reader: &Reader<'_>, object: &ObjectId, text: &str, pretty: bool) -> String {
    show_nth(reader, object, 0, text, pretty)
}

/// Like [`show`], for the text with the given index.
pub(crate) fn show_nth(reader: &Reader<'_>, object: &ObjectId, index: usize, text: &str, pretty: bool) -> String {
    let stored = StoredText::new(reader.relations, object, index, text);
    stored.and_then(|stored| stored.display(reader, pretty)).unwrap_or_else(|_| text.to_owned())
}

/// Like [`show`], for the condition of an index or CHECK constraint, which may belong to one partition.
pub(crate) fn show_condition(reader: &Reader<'_>, object: &ObjectId, text: &str, pretty: bool) -> Option<String> {
    let guards = guard_count(reader.catalog, object)?;
    let Ok(stored) = StoredText::new(reader.relations, object, 0, text) else { return Some(text.to_owned()) };
    Some(stored.without_guards(guards)?.display(reader, pretty).unwrap_or_else(|_| text.to_owned()))
}

/// Like [`dependencies`], for the condition that [`show_condition`] prints.
pub(crate) fn condition_dependencies(reader: &Reader<'_>, object: &ObjectId, text: &str) -> Option<Vec<ObjectId>> {
    let guards = guard_count(reader.catalog, object)?;
    let stored = StoredText::new(reader.relations, object, 0, text).ok()?.without_guards(guards)?;
    let (_, found) = stored.translate(&stored.source).ok()?;
    Some(distinct_others(found, object))
}

/// Returns the number of operands that limit the condition of a table's index or CHECK constraint to one partition.
fn guard_count(catalog: &Catalog, object: &ObjectId) -> Option<usize> {
    let (ObjectId::Index(id, name) | ObjectId::Constraint(id, name)) = object else { return None };
    Some(catalog.tables().get(id)?.partition_member(name).map_or(0, |member| member.guards))
}

/// Returns the objects that the texts of `object` refer to, in order of appearance.
pub(crate) fn dependencies(relations: &dyn Relations, object: &ObjectId, texts: &[&String]) -> Vec<ObjectId> {
    let mut found = vec![];
    for (index, text) in texts.iter().enumerate() {
        match StoredText::new(relations, object, index, text).and_then(|stored| stored.translate(&stored.source)) {
            Ok((_, objects)) => found.extend(objects),
            Err(_) => {
                found.extend(recorded_relations(relations.stored(), object).iter().copied().map(ObjectId::Relation))
            }
        }
    }
    distinct_others(found, object)
}

/// Removes repetitions, and `object` itself.
fn distinct_others(mut found: Vec<ObjectId>, object: &ObjectId) -> Vec<ObjectId> {
    let mut seen = std::collections::HashSet::from([object.clone()]);
    found.retain(|object| seen.insert(object.clone()));
    found
}

/// Returns the relations that a statement used when it was created.
fn recorded_relations<'c>(catalog: &'c Catalog, object: &ObjectId) -> &'c [RelationId] {
    let (ObjectId::Relation(id) | ObjectId::Consumer(id)) = object else { return &[] };
    let recorded = catalog.views().get(id).map(|view| &view.depends_on);
    recorded
        .or_else(|| Some(&catalog.materialized().get(id)?.depends_on))
        .or_else(|| Some(&catalog.endpoints().get(id)?.depends_on))
        .or_else(|| Some(&catalog.consumers().get(id)?.depends_on))
        .map_or(&[], Vec::as_slice)
}
