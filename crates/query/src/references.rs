//! The names in stored SQL texts: how they are stored, what they depend on, and how a rename changes them.
//!
//! Invariant: a stored text resolves to the same objects for as long as it exists. Dependencies are not stored, but
//! found by binding the texts that mention an object's name.

use crate::access::{Identity, SessionAccess};
use crate::catalogs;
use crate::names::SearchPath;
use crate::routines;
use crate::schema::{CatalogSchema, DEFINITION_SETTINGS, Definitions, input_table};
use crate::system::naming::Naming;
use crate::system::texts::{self, StoredText};
use crate::system::{Reader, Relations};
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, ObjectId, RelationId, RelationName, Result, Routine, StoredTexts,
    TypeRef,
};
use atoll_sql::algebra::Table;
use atoll_sql::bind::Schema;
use atoll_sql::definition::{Resolved, Tree};
use atoll_sql::types::{Settings, Type};
use std::sync::Arc;

impl Relations for Definitions {
    fn stored(&self) -> &Catalog {
        self.catalog()
    }

    fn visible_to(
        &self,
        identity: &Identity,
        session: &dyn SessionAccess,
    ) -> Option<(Arc<Catalog>, Arc<dyn Relations>)> {
        let part = self.visible_part(identity, || session.latest_catalog())?;
        Some((part.catalog().clone(), part as Arc<dyn Relations>))
    }

    fn system_oid(&self, schema: &str, name: &str) -> Option<u32> {
        catalogs::oid_of(schema, name)
    }

    fn system_name(&self, oid: u32) -> Option<(&'static str, &'static str)> {
        catalogs::name_of(oid)
    }

    fn table(&self, name: &RelationName) -> Option<Arc<Table>> {
        self.relation(name).ok().flatten()
    }

    fn resolve_type(&self, ty: TypeRef) -> Option<Type> {
        self.type_of(ty).ok()
    }

    fn domain_row(&self, base: TypeRef) -> Option<Arc<Table>> {
        Some(input_table("", [("value".into(), self.resolve_type(base)?)]))
    }

    fn definition_settings(&self) -> &Settings {
        &DEFINITION_SETTINGS
    }

    fn with_schema(&self, path: &SearchPath, routine: Option<&Routine>, bind: &mut dyn FnMut(&dyn Schema)) {
        let schema = CatalogSchema::with_path(self, path.clone());
        match routine.and_then(|routine| routines::signature(self, routine).ok()) {
            Some(signature) => bind(&schema.with_variables(&*signature)),
            None => bind(&schema),
        }
    }

    fn text_dependencies(&self) -> &[(ObjectId, Vec<ObjectId>)] {
        self.text_dependencies.get_or_init(|| {
            let all = self.catalog().texts().all();
            all.iter().map(|(object, texts)| (object.clone(), texts::dependencies(self, object, texts))).collect()
        })
    }
}

/// Returns the form in which a definition is stored. It was resolved with `path`, and no longer depends on that path.
pub fn qualify(definitions: &Definitions, path: SearchPath, resolved: Resolved) -> Tree {
    let target = stored_reader(definitions, &path);
    resolved.renamed(&mut Naming::new(&Reader::new(definitions, path), &target))
}

fn stored_reader<'a>(definitions: &'a Definitions, path: &SearchPath) -> Reader<'a> {
    Reader::new(definitions, SearchPath::stored(definitions.catalog(), path.database()))
}

/// Returns the objects that the texts of `object` refer to.
pub fn dependencies(definitions: &Definitions, object: &ObjectId) -> Vec<ObjectId> {
    let stored =
        object.root().into_iter().flat_map(|id| definitions.catalog().texts().of(id)).find(|(own, _)| own == object);
    stored.map(|(_, texts)| texts::dependencies(definitions, object, &texts)).unwrap_or_default()
}

/// Like [`dependencies`], for a caller that has the object's texts.
pub fn dependencies_of_texts(definitions: &Definitions, object: &ObjectId, stored: &[String]) -> Vec<ObjectId> {
    texts::dependencies(definitions, object, &Vec::from_iter(stored))
}

/// Returns the objects whose texts refer directly to `object`.
pub fn dependents(definitions: &Definitions, object: &ObjectId) -> Vec<ObjectId> {
    if matches!(object, ObjectId::Schema(_)) {
        return vec![];
    }
    let mut all = candidates(definitions.catalog(), object);
    all.retain(|(dependent, texts)| texts::dependencies(definitions, dependent, texts).contains(object));
    all.into_iter().map(|(dependent, _)| dependent).collect()
}

/// Returns the command that adapts the stored texts to a rename or a move, which has turned `before` into `after`.
///
/// # Errors
/// 2BP01 if a text cannot be adapted. Endpoints and consumers keep their statements as they were written.
pub fn rewrite(before: &Definitions, after: &Catalog, renamed: &ObjectId) -> Result<Option<CatalogCommand>> {
    let mut affected = candidates(before.catalog(), renamed);
    // Under its new name, a routine competes with other overloads.
    let competes = matches!(renamed, ObjectId::Routine(_) | ObjectId::Schema(_) | ObjectId::Extension(_));
    if competes {
        affected.extend(candidates(after, renamed));
        affected.sort();
        affected.dedup();
    }
    if affected.is_empty() {
        return Ok(None);
    }
    let target = Definitions::new(Arc::new(after.clone()));
    let mut replacements = vec![];
    for (object, old) in &affected {
        let translate = |index: usize, text: &str| {
            let stored = StoredText::new(before, object, index, text).ok()?;
            let (new, _) = stored.translate(&stored_reader(&target, &stored.source.path)).ok()?;
            (new != stored.translate(&stored.source).ok()?.0).then_some(new)
        };
        let new = old.iter().enumerate().map(|(index, text)| translate(index, text).unwrap_or_else(|| (*text).clone()));
        let new: Vec<String> = new.collect();
        if new.iter().ne(old.iter().copied()) {
            check_replaceable(after, object)?;
            replacements.push((object.clone(), new));
        }
    }
    let result = Definitions::new(Arc::new(after.apply(&CatalogCommand::ReplaceTexts(replacements.clone()))?));
    // A renamed index or constraint has another ID, and its own text is unchanged.
    for (object, old) in affected.iter().filter(|(object, _)| after.objects().contains(object)) {
        let new = replacements.iter().find(|(own, _)| own == object).map(|(_, texts)| texts);
        for (index, text) in old.iter().enumerate() {
            let Some(expected) = used(before, object, index, text) else { continue };
            let found = used(&result, object, index, new.map_or(*text, |texts| &texts[index]));
            if found.is_none_or(|found| competes && found != expected) {
                return Err(changed_meaning("the new name", text));
            }
        }
    }
    Ok((!replacements.is_empty()).then_some(CatalogCommand::ReplaceTexts(replacements)))
}

/// Checks that a new column of `table` changes no view. It could do so within a join that has USING or an alias.
///
/// # Errors
/// 2BP01 if a view would become invalid or read other columns.
pub fn check_new_column(before: &Definitions, after: &Definitions, table: RelationId) -> Result<()> {
    for (object, texts) in candidates(before.catalog(), &ObjectId::Relation(table)) {
        if let (ObjectId::Relation(id), [text]) = (&object, texts.as_slice())
            && !before.catalog().endpoints().contains_key(id)
            && let Some(old) = used(before, &object, 0, text)
            && !used(after, &object, 0, text).is_some_and(|new| old.iter().all(|object| new.contains(object)))
        {
            return Err(changed_meaning("the new column", text)
                .hint("Replace the view with one that joins with ON and qualifies each column with its table."));
        }
    }
    Ok(())
}

/// Returns the command that keeps stored texts from calling `routine`, which is a new overload in `after`.
///
/// # Errors
/// 2BP01 if casts cannot preserve the meaning of a text.
pub fn keep_resolutions(before: &Definitions, after: Catalog, routine: &ObjectId) -> Result<Option<CatalogCommand>> {
    let after = Definitions::new(Arc::new(after));
    let mut replacements = vec![];
    for (object, old) in candidates(after.catalog(), routine).into_iter().filter(|(own, _)| own != routine) {
        let mut new: Vec<String> = old.iter().map(|text| (*text).clone()).collect();
        for (index, text) in new.iter_mut().enumerate() {
            let is_stable = |text: &str| {
                used(before, &object, index, text).map(|old| used(&after, &object, index, text) == Some(old))
            };
            if is_stable(text) != Some(false) {
                continue;
            }
            let explicit = StoredText::new(before, &object, index, text)?.with_casts()?;
            if is_stable(&explicit) != Some(true) || check_replaceable(after.catalog(), &object).is_err() {
                return Err(changed_meaning("the new function", text));
            }
            *text = explicit;
        }
        if new.iter().ne(old) {
            replacements.push((object, new));
        }
    }
    Ok((!replacements.is_empty()).then_some(CatalogCommand::ReplaceTexts(replacements)))
}

/// Binds the text at `index` among those of `object`, and returns it with the names that its objects have in `after`.
///
/// # Errors
/// Those of the binder.
pub fn translate(
    before: &Definitions,
    after: &Definitions,
    object: &ObjectId,
    index: usize,
    text: &str,
) -> Result<String> {
    let stored = StoredText::new(before, object, index, text)?;
    stored.translate(&stored_reader(after, &stored.source.path)).map(|(text, _)| text)
}

/// Returns the objects that a text refers to, in order, or `None` if it does not bind.
fn used(definitions: &Definitions, object: &ObjectId, index: usize, text: &str) -> Option<Vec<ObjectId>> {
    let stored = StoredText::new(definitions, object, index, text).ok()?;
    stored.translate(&stored.source).ok().map(|(_, objects)| objects)
}

fn changed_meaning(cause: &str, text: &str) -> Error {
    Error::new(ErrorKind::DependentObjects, format!("{cause} would change the meaning of an existing definition"))
        .detail(format!("The definition is: {text}"))
}

fn check_replaceable(catalog: &Catalog, object: &ObjectId) -> Result<()> {
    let name = match object {
        ObjectId::Relation(id) => catalog.endpoints().get(id).map(|own| format!("endpoint {}", own.definition.name())),
        ObjectId::Consumer(id) => catalog.consumers().get(id).map(|own| format!("consumer {}", own.definition.name)),
        _ => None,
    };
    let Some(name) = name else { return Ok(()) };
    Err(Error::new(ErrorKind::DependentObjects, format!("cannot rename an object that {name} refers to"))
        .hint("Drop the dependent object first, and create it again with the new name."))
}

/// Returns the objects whose texts may refer to `object`.
fn candidates<'c>(catalog: &'c Catalog, object: &ObjectId) -> Vec<StoredTexts<'c>> {
    // Quotes within a name are doubled in the text.
    let searchable = |word: &str| word.split(['"', '\'']).next().unwrap_or_default().to_ascii_lowercase();
    let words: Vec<String> = telltale_words(catalog, object).into_iter().map(searchable).collect();
    if words.is_empty() {
        return vec![];
    }
    let mentions = |text: &&String| {
        let text = text.to_ascii_lowercase();
        words.iter().any(|word| text.contains(word)) || (matches!(object, ObjectId::Type(_)) && text.contains('\''))
    };
    let mut all = if matches!(object, ObjectId::Type(_)) {
        catalog.texts().all()
    } else {
        catalog.tags().texts_mentioning(&words)
    };
    all.retain(|(_, texts)| texts.iter().any(mentions));
    all
}

/// Returns strings of which a text has at least one if it refers to `object`.
fn telltale_words<'c>(catalog: &'c Catalog, object: &'c ObjectId) -> Vec<&'c str> {
    let relation = |id| {
        let fragments = catalog.tables().get(id).into_iter().flat_map(|table| &table.fragments);
        let name = catalog.relation_name(*id).map(|name| name.system_name().unwrap_or(name.as_str()));
        name.into_iter().chain(fragments.map(|fragment| fragment.name.as_str()))
    };
    match object {
        ObjectId::Relation(id) | ObjectId::Constraint(id, _) => relation(id).collect(),
        ObjectId::Column(id, column) => relation(id).chain(catalog.objects().column_name(*id, *column)).collect(),
        ObjectId::Fragment(_, name) | ObjectId::Index(_, name) => vec![name],
        ObjectId::Type(id) => {
            let names = catalog.types().get(id).into_iter().flat_map(|ty| ty.names()).map(|(name, _)| name);
            names.chain(catalog.objects().columns_of(*id).into_iter().map(|(_, name)| name)).collect()
        }
        ObjectId::Routine(id) => catalog
            .routines()
            .get(id)
            .map_or(vec![], |routine| vec![if routine.kind.is_callable() { routine.name.as_str() } else { "" }]),
        ObjectId::Collation(_) => vec!["collate"],
        ObjectId::Auxiliary(id) => Vec::from_iter(catalog.auxiliaries().get(id).map(|own| own.name.as_str())),
        ObjectId::Schema(_) | ObjectId::Extension(_) => vec![""],
        _ => vec![],
    }
}
