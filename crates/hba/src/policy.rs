//! The rules and maps of a cluster together.
//!
//! Invariant: the first rule that selects a login decides it. If a regular expression cannot be evaluated, the search
//! fails instead of going on to a later rule.

use crate::lines::parse_each;
use crate::maps::Mapping;
use crate::method::{CertificateCheck, Method};
use crate::names::any;
use crate::rule::{Origin, Rule};
use atoll_model::{Catalog, HostRuleTexts, Result};
use atoll_ports::connection::ClientCertificate;
use atoll_ports::session::Credentials;

/// The name of the rules in `ALTER CLUSTER`.
pub const RULES_SETTING: &str = "host_rules";

/// The name of the maps in `ALTER CLUSTER`.
pub const MAPS_SETTING: &str = "user_maps";

/// Parsed rules and maps.
pub struct Policy {
    rules: Option<Vec<Rule>>,
    mappings: Vec<Mapping>,
    /// Without rules, these two apply.
    implicit_trust: Rule,
    implicit_password: Rule,
}

impl Default for Policy {
    fn default() -> Policy {
        Policy {
            rules: None,
            mappings: vec![],
            implicit_trust: Rule::implicit(Method::Trust),
            implicit_password: Rule::implicit(Method::Md5),
        }
    }
}

impl Policy {
    /// Parses both texts.
    ///
    /// # Errors
    /// F0000 for the first invalid line, 0A000 for one that only PostgreSQL supports, or 54000 if a text is too long.
    pub fn parse(texts: &HostRuleTexts) -> Result<Policy> {
        let rules = texts.rules.as_deref().map(|text| parse_each(text, RULES_SETTING, Rule::parse)).transpose()?;
        let mappings = parse_each(texts.maps.as_deref().unwrap_or_default(), MAPS_SETTING, Mapping::parse)?;
        Ok(Policy { rules, mappings, ..Policy::default() })
    }

    /// Parses the texts that a catalog stores.
    ///
    /// # Errors
    /// As [`Policy::parse`], if a later release has stored them.
    pub fn stored_in(catalog: &Catalog) -> Result<Policy> {
        catalog.host_rules().as_deref().map_or_else(|| Ok(Policy::default()), Policy::parse)
    }

    /// Returns the rules that are set, in their order.
    pub fn rules(&self) -> &[Rule] {
        self.rules.as_deref().unwrap_or_default()
    }

    /// Returns the lines of all maps.
    pub fn mappings(&self) -> &[Mapping] {
        &self.mappings
    }

    /// Returns the rules that select some logins from `origin`.
    pub fn rules_for(&self, origin: Origin) -> Vec<&Rule> {
        self.rules().iter().filter(|rule| rule.selects_origin(origin)).collect()
    }

    /// Describes the rules that are valid, but probably do not do what their author expects.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for rule in self.rules() {
            let missing_map = rule.map.as_ref().filter(|_| self.lines_of(rule).is_empty());
            let missing_map = missing_map.map(|map| format!("map \"{map}\" is not in {MAPS_SETTING}"));
            if let Some(problem) = rule.unused_part().map(str::to_owned).or(missing_map) {
                warnings.push(format!("line {} of {RULES_SETTING}: {problem}", rule.line));
            }
        }
        warnings
    }

    /// Returns the rule that decides a login, if any does. `stored` is the role's password, if it can log in.
    ///
    /// # Errors
    /// 54000 if a regular expression takes too long.
    pub fn select(
        &self,
        catalog: &Catalog,
        origin: Origin,
        database: &str,
        role: &str,
        stored: Option<&Credentials>,
    ) -> Result<Option<&Rule>> {
        let Some(rules) = &self.rules else {
            let is_trusted = origin.address.is_loopback() && matches!(stored, Some(Credentials::NoPassword));
            return Ok(Some(if is_trusted { &self.implicit_trust } else { &self.implicit_password }));
        };
        for rule in rules {
            if rule.selects(catalog, origin, database, role)? {
                return Ok(Some(rule));
            }
        }
        Ok(None)
    }

    fn lines_of(&self, rule: &Rule) -> Vec<&Mapping> {
        self.mappings.iter().filter(|mapping| rule.map.as_ref() == Some(&mapping.map)).collect()
    }

    /// Returns true if a rule lets a user with this verified name and these groups log in as `role`.
    ///
    /// # Errors
    /// 54000 if a regular expression takes too long.
    pub fn permits(&self, catalog: &Catalog, rule: &Rule, name: &str, groups: &[String], role: &str) -> Result<bool> {
        if rule.map.is_none() {
            return Ok(name == role);
        }
        any(self.lines_of(rule), |mapping| mapping.permits(catalog, name, groups, role))
    }

    /// Chooses the role for a user who has named none. A role that an earlier rule selects is skipped, because that
    /// rule may reject it or require other credentials.
    ///
    /// # Errors
    /// 54000 if a regular expression takes too long.
    pub fn choose_role(
        &self,
        catalog: &Catalog,
        origin: Origin,
        database: &str,
        rule: &Rule,
        name: &str,
        groups: &[String],
    ) -> Result<Option<String>> {
        for role in self.candidates(catalog, rule, name, groups)? {
            if catalog.roles().get(&role).is_some_and(|own| own.login)
                && self.select(catalog, origin, database, &role, None)?.is_some_and(|first| first.line == rule.line)
            {
                return Ok(Some(role));
            }
        }
        Ok(None)
    }

    /// Returns the role of the user's name if it is permitted, and then those that the map names. They need not exist.
    ///
    /// # Errors
    /// 54000 if a regular expression takes too long.
    pub fn candidates(&self, catalog: &Catalog, rule: &Rule, name: &str, groups: &[String]) -> Result<Vec<String>> {
        let mut roles = Vec::new();
        if self.permits(catalog, rule, name, groups, name)? {
            roles.push(name.to_owned());
        }
        for mapping in self.lines_of(rule) {
            roles.extend(mapping.named_roles(name, groups)?);
        }
        Ok(roles)
    }

    /// Returns true if a client's valid certificate, or the lack of one, satisfies a rule for `role`.
    ///
    /// # Errors
    /// 54000 if a regular expression takes too long.
    pub fn accepts_certificate(
        &self,
        catalog: &Catalog,
        rule: &Rule,
        certificate: Option<&ClientCertificate>,
        role: &str,
    ) -> Result<bool> {
        match rule.certificate {
            CertificateCheck::Optional => Ok(true),
            CertificateCheck::Authority => Ok(certificate.is_some()),
            CertificateCheck::CommonName | CertificateCheck::Subject => {
                let name = certificate.and_then(|certificate| rule.compared_name(certificate));
                name.map_or(Ok(false), |name| self.permits(catalog, rule, name, &[], role))
            }
        }
    }
}
