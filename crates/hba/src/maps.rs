//! The lines of user name maps, which say as which roles the holder of a verified name may log in.
//!
//! Invariant: a group matches only a line for groups, and a user's name only the other lines. Otherwise whoever can
//! choose the name of a group could pose as a user, or the reverse.

use crate::lines::{Fields, invalid};
use crate::names::{Selector, any};
use atoll_model::identity::GROUP_PREFIX;
use atoll_model::{Catalog, Result};

/// Stands for the first group of the regular expression.
const BACK_REFERENCE: &str = "\\1";

/// One line of a map.
pub struct Mapping {
    /// The number of the line.
    pub line: u32,
    /// The name of the map.
    pub map: String,
    system_name: Selector,
    role: Selector,
}

impl Mapping {
    pub(crate) fn parse(line: u32, mut fields: Fields) -> Result<Mapping> {
        let map = fields.single("map name")?.text;
        let system_name = Selector::parse(fields.single("system user name")?)?;
        let role = Selector::parse(fields.single("role")?)?;
        if !fields.rest().is_empty() {
            return Err(invalid("too many fields").hint("Put double quotes around a name that has spaces."));
        }
        let mapping = Mapping { line, map, system_name, role };
        if mapping.template().is_some() && mapping.system_name.pattern.as_ref().is_some_and(|own| !own.has_group()) {
            let name = mapping.system_name();
            return Err(invalid(format!("regular expression \"{name}\" has no subexpression for \\1")));
        }
        Ok(mapping)
    }

    /// Returns the second field.
    pub fn system_name(&self) -> &str {
        &self.system_name.token.text
    }

    /// Returns the third field.
    pub fn role(&self) -> &str {
        &self.role.token.text
    }

    /// Returns the role's name if a part of it comes from the system name.
    fn template(&self) -> Option<&str> {
        self.role.single_role().filter(|name| self.system_name.pattern.is_some() && name.contains(BACK_REFERENCE))
    }

    /// Returns the texts with which this line compares its system name.
    fn subjects(&self, name: &str, groups: &[String]) -> Vec<String> {
        let text = self.system_name();
        if text.strip_prefix("/^").unwrap_or(text).starts_with(GROUP_PREFIX) {
            groups.iter().map(|group| format!("{GROUP_PREFIX}{group}")).collect()
        } else {
            vec![name.to_owned()]
        }
    }

    /// Returns the roles that this line names for a user. A line that permits a set of roles names none.
    pub(crate) fn named_roles(&self, name: &str, groups: &[String]) -> Result<Vec<String>> {
        let Some(role) = self.role.single_role() else { return Ok(vec![]) };
        let mut roles = Vec::new();
        for subject in self.subjects(name, groups) {
            if let Some((template, pattern)) = self.template().zip(self.system_name.pattern.as_ref()) {
                roles.extend(pattern.first_group(&subject)?.map(|part| template.replacen(BACK_REFERENCE, part, 1)));
            } else if self.system_name.matches(&subject)? {
                roles.push(role.to_owned());
            }
        }
        Ok(roles)
    }

    pub(crate) fn permits(&self, catalog: &Catalog, name: &str, groups: &[String], role: &str) -> Result<bool> {
        if self.role.single_role().is_some() {
            return Ok(self.named_roles(name, groups)?.iter().any(|own| own == role));
        }
        Ok(any(self.subjects(name, groups), |subject| self.system_name.matches(&subject))?
            && self.role.selects_role(catalog, role)?)
    }
}
