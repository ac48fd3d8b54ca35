//! The options of a host rule that have not been interpreted yet.

/// Named values, from which a parser removes those that it knows.
pub(super) struct Options<'a>(Vec<(&'a str, &'a str)>);

impl<'a> Options<'a> {
    /// Fails if an option is repeated, or if its name is not in `known`.
    pub(super) fn new(pairs: &'a [(String, String)], known: &[&str]) -> Result<Self, String> {
        let mut options = Options(vec![]);
        for (name, value) in pairs {
            if !known.contains(&name.as_str()) {
                return Err(format!("unrecognized authentication option name: \"{name}\""));
            }
            if options.contains(name) {
                return Err(format!("authentication option \"{name}\" is specified more than once"));
            }
            options.0.push((name.as_str(), value.as_str()));
        }
        Ok(options)
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|(other, _)| *other == name)
    }

    /// Removes an option, whose value may be empty.
    pub(super) fn take(&mut self, name: &str) -> Option<&'a str> {
        let position = self.0.iter().position(|(other, _)| *other == name)?;
        Some(self.0.remove(position).1)
    }

    /// Removes an option, and fails if its value is empty.
    pub(super) fn take_nonempty(&mut self, name: &str) -> Result<Option<&'a str>, String> {
        match self.take(name) {
            Some("") => Err(format!("authentication option \"{name}\" must not be empty")),
            value => Ok(value),
        }
    }

    /// Removes an option, and fails if it is missing or empty.
    pub(super) fn require(&mut self, name: &str) -> Result<&'a str, String> {
        self.take_nonempty(name)?.ok_or_else(|| format!("authentication option \"{name}\" is required"))
    }

    /// Fails if any of `names` is present, because it conflicts with `other`.
    pub(super) fn forbid(&self, names: &[&str], other: &str) -> Result<(), String> {
        match names.iter().find(|name| self.contains(name)) {
            Some(name) => Err(format!("cannot use {name} together with {other}")),
            None => Ok(()),
        }
    }
}
