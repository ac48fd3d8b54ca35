//! The tokens that select databases and roles.

use crate::lines::{Token, invalid};
use atoll_model::{Catalog, Result};
use atoll_sql::functions::NamePattern;

/// A name, a keyword or a regular expression.
pub(crate) struct Selector {
    pub(crate) token: Token,
    /// Present if the token begins with a slash, even within quotes.
    pub(crate) pattern: Option<NamePattern>,
}

impl Selector {
    pub(crate) fn parse(token: Token) -> Result<Selector> {
        let compile = |source: &str| {
            NamePattern::new(source).map_err(|error| invalid(format!("{} in \"{source}\"", error.message())))
        };
        let pattern = token.text.strip_prefix('/').map(compile).transpose()?;
        Ok(Selector { token, pattern })
    }

    /// Returns the role whose members are selected.
    pub(crate) fn parent_role(&self) -> Option<&str> {
        self.token.keyword()?.strip_prefix('+')
    }

    /// Returns the name if the token selects exactly one role.
    pub(crate) fn single_role(&self) -> Option<&str> {
        let is_set = self.pattern.is_some() || self.parent_role().is_some() || self.token.keyword() == Some("all");
        (!is_set).then_some(self.token.text.as_str())
    }

    /// Compares a name without regard to keywords.
    pub(crate) fn matches(&self, name: &str) -> Result<bool> {
        match &self.pattern {
            Some(pattern) => pattern.is_match(name),
            None => Ok(self.token.text == name),
        }
    }

    pub(crate) fn selects_role(&self, catalog: &Catalog, role: &str) -> Result<bool> {
        match self.parent_role() {
            Some(parent) => Ok(catalog.security().is_granted_member(role, parent)),
            None => Ok(self.token.keyword() == Some("all") || self.matches(role)?),
        }
    }

    pub(crate) fn selects_database(&self, catalog: &Catalog, database: &str, role: &str) -> Result<bool> {
        match self.token.keyword() {
            Some("all") => Ok(true),
            Some("sameuser") => Ok(database == role),
            Some("samerole" | "samegroup") => Ok(catalog.security().is_granted_member(role, database)),
            // As in PostgreSQL, it stands for physical replication. A logical connection has a database.
            Some("replication") => Ok(false),
            _ => self.matches(database),
        }
    }
}

/// Returns true if `test` holds for any of the items. Stops at the first error.
pub(crate) fn any<T>(items: impl IntoIterator<Item = T>, test: impl Fn(T) -> Result<bool>) -> Result<bool> {
    items.into_iter().map(test).find(|result| !matches!(result, Ok(false))).unwrap_or(Ok(false))
}
