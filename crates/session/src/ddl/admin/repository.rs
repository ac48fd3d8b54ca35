//! Binds CREATE REPOSITORY, ALTER REPOSITORY and DROP REPOSITORY.
//!
//! Invariant: no error repeats the value of an option, because it may be a credential.

use super::site::option_change;
use crate::ddl::{Binder, BoundDdl};
use atoll_model::{CatalogCommand, OptionChange, RepositoryChange};
use atoll_sql::syntax::tree::{ForeignOption, RepositoryAction};

pub(crate) fn bind(binder: &Binder<'_>, name: &str, action: &RepositoryAction) -> BoundDdl {
    let exists = binder.catalog.repositories().contains_key(name);
    let name = name.to_owned();
    let skip = |tag, code, reason| BoundDdl::skipped(tag, code, format!("repository \"{name}\" {reason}, skipping"));
    let (tag, change) = match action {
        RepositoryAction::Create { if_not_exists: true, .. } if exists => {
            return skip("CREATE REPOSITORY", "42710", "already exists");
        }
        RepositoryAction::Drop { if_exists: true } if !exists => {
            return skip("DROP REPOSITORY", "00000", "does not exist");
        }
        RepositoryAction::Create { options, .. } => {
            let add = |option: &ForeignOption| OptionChange::Add(option.name.to_string(), option.value.0.to_string());
            ("CREATE REPOSITORY", RepositoryChange::Create { name, options: options.iter().map(add).collect() })
        }
        RepositoryAction::Alter(changes) => {
            ("ALTER REPOSITORY", RepositoryChange::Alter { name, changes: changes.iter().map(option_change).collect() })
        }
        RepositoryAction::Drop { .. } => ("DROP REPOSITORY", RepositoryChange::Drop { name }),
    };
    BoundDdl::single(tag, CatalogCommand::Repository(change))
}
