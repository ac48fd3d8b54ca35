//! CREATE EXTENSION and ALTER EXTENSION … UPDATE, which run the scripts of a [package](atoll_query::packages).
//!
//! Invariants:
//! - All scripts run in the statement's transaction, so a failure leaves nothing behind.
//! - The script of a trusted extension runs as a superuser. Neither that role nor the script's settings outlast it,
//!   and no temporary object of the caller hides an object that it names.

mod script;

use super::{locks, steps};
use crate::ddl::extension as bind;
use crate::ddl::{Binder, BoundDdl};
use crate::settings::Settings;
use crate::statement::{Script, SessionView, StatementContext};
use atoll_model::{BOOTSTRAP_ROLE, Error, ErrorKind, Extension, Result};
use atoll_ports::session::Notice;
use atoll_query::packages::{Control, Origin, Package, check_extension_name, check_version_name};
use atoll_sql::catalog::is_always_installed;
use atoll_sql::syntax::quote_identifier;
use atoll_sql::syntax::tree::CreateExtension;
use futures::future::BoxFuture;
use script::Placeholder;
use std::sync::Arc;

const PG_CATALOG: &str = "pg_catalog";

/// The scripts of the built-in extensions that have one.
const BUILT_IN_SCRIPTS: [(&str, &str); 2] =
    [("earthdistance", include_str!("earthdistance.sql")), ("pg_cron", include_str!("pg_cron.sql"))];

fn built_in_script(name: &str) -> Option<&'static str> {
    BUILT_IN_SCRIPTS.iter().find(|(own, _)| *own == name).map(|(_, text)| *text)
}

/// Installs an extension. `dependents` are those whose installation has cascaded to it.
pub(super) fn create<'a>(
    cx: &'a StatementContext,
    statement: &'a CreateExtension,
    dependents: &'a [String],
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let name = statement.name.as_str();
        check_extension_name(name)?;
        let has_no_script = Package::built_in(name).is_some() && built_in_script(name).is_none();
        if has_no_script || cx.catalog().extension(cx.identity().database, name).is_some() {
            return run_ddl(cx, &|binder| bind::create(binder, statement)).await.map(drop);
        }
        check_not_nested(cx, "CREATE EXTENSION")?;
        let package = Package::find(&*cx.shared.cluster.monitor(), name).await?;
        let version = requested_version(&package, statement.version.as_deref())?;
        let Some(path) = package.versions.installation_path(version) else {
            let message =
                format!("extension \"{name}\" has no installation script nor update path for version \"{version}\"");
            return Err(Error::invalid_value(message));
        };
        let job = Job { cx, package: &package, creation: Some(statement), dependents };
        let control = package.control_of(path[0])?;
        job.needs_superuser(&control)?;
        let schema = cx.with_binder(|binder| bind::target_schema(binder, statement, &control))?;
        run_ddl(cx, &|binder| bind::create_schema(binder, &schema)).await?;
        job.install_requirements(&control).await?;
        // Another transaction may have installed the extension in the meantime.
        if !run_ddl(cx, &|binder| bind::register(binder, statement, &schema)).await? {
            return Ok(());
        }
        if let Some(comment) = &control.comment {
            run_ddl(cx, &|binder| bind::comment(binder, name, comment)).await.map_err(Error::after_effects)?;
        }
        job.apply(None, &path).await.map_err(Error::after_effects)
    })
}

/// Runs the scripts that lead from the installed version to another.
pub(super) async fn update(cx: &StatementContext, name: &str, version: Option<&str>) -> Result<()> {
    if Package::built_in(name).is_some() {
        return run_ddl(cx, &|binder| bind::update(binder, name, version)).await.map(drop);
    }
    check_not_nested(cx, "ALTER EXTENSION")?;
    let installed = loop {
        let installed = cx.with_binder(|binder| bind::owned(binder, name))?;
        if cx.txn.options().read_only || !locks::lock_relations(cx, &[installed.id]).await? {
            break installed;
        }
    };
    let current = installed.version.as_ref().map_or("", |own| own.name.as_str());
    let package = Package::find(&*cx.shared.cluster.monitor(), name).await?;
    let version = requested_version(&package, version)?;
    if version == current {
        let message = format!("version \"{version}\" of extension \"{name}\" is already installed");
        cx.notice(Notice::new("NOTICE", "00000", message));
        return Ok(());
    }
    let Some(path) = package.versions.update_path(current, version) else {
        let message =
            format!("extension \"{name}\" has no update path from version \"{current}\" to version \"{version}\"");
        return Err(Error::invalid_value(message));
    };
    let job = Job { cx, package: &package, creation: None, dependents: &[] };
    job.apply(Some(current), &path[1..]).await.map_err(Error::after_effects)
}

/// Binds and runs a change of the catalog. Returns false if there was nothing to do.
async fn run_ddl(cx: &StatementContext, bind: &(dyn Fn(&Binder<'_>) -> Result<BoundDdl> + Sync)) -> Result<bool> {
    let bound = steps::bind_with(cx, "", bind).await?;
    let has_steps = !bound.steps.is_empty();
    Box::pin(steps::execute(cx, bound)).await.map(|()| has_steps)
}

fn check_not_nested(cx: &StatementContext, command: &str) -> Result<()> {
    match cx.view.session.extension_script.get() {
        Some(_) => Err(Error::unsupported(format!("nested {command} is not supported"))),
        None => Ok(()),
    }
}

fn requested_version<'a>(package: &'a Package, named: Option<&'a str>) -> Result<&'a str> {
    let version = named.or(package.control.default_version.as_deref());
    let version = version.ok_or_else(|| Error::invalid_value("version to install must be specified"))?;
    check_version_name(version).map(|()| version)
}

/// The installation or the update of one extension.
struct Job<'a> {
    cx: &'a StatementContext,
    package: &'a Package,
    /// The statement, unless it is an update.
    creation: Option<&'a CreateExtension>,
    dependents: &'a [String],
}

impl Job<'_> {
    /// Runs the script that leads to each of the versions.
    async fn apply(&self, installed: Option<&str>, versions: &[&str]) -> Result<()> {
        let name = self.package.name.as_str();
        let mut previous = installed;
        for version in versions {
            let control = self.package.control_of(version)?;
            let needs_superuser = self.needs_superuser(&control)?;
            self.install_requirements(&control).await?;
            run_ddl(self.cx, &|binder| bind::set_version(binder, name, version, &control)).await?;
            let extension = self.cx.with_binder(|binder| bind::installed(binder, name))?;
            let stem = previous.map_or_else(|| (*version).to_owned(), |previous| format!("{previous}--{version}"));
            let script = self.load(&stem, &control).await?;
            self.run(&extension, &script, &control, needs_superuser).await?;
            previous = Some(*version);
        }
        Ok(())
    }

    /// Checks that the role may run a version's script. Returns true if that must run as another role.
    fn needs_superuser(&self, control: &Control) -> Result<bool> {
        let context = self.cx.authorization();
        bind::check_may_run(context.current(), self.cx.identity(), self.package, control, self.creation.is_some())
    }

    async fn install_requirements(&self, control: &Control) -> Result<()> {
        let cx = self.cx;
        let name = &self.package.name;
        for required in &control.requires {
            if self.schema_of(required).is_some() {
                continue;
            }
            let Some(statement) = self.creation.filter(|statement| statement.cascade) else {
                let error = bind::missing_requirement(required);
                let hint = "Use CREATE EXTENSION ... CASCADE to install required extensions too.";
                return Err(if self.creation.is_some() { error.hint(hint) } else { error });
            };
            if self.dependents.contains(required) {
                let message = format!("cyclic dependency detected between extensions \"{required}\" and \"{name}\"");
                return Err(Error::new(ErrorKind::InvalidRecursion, message));
            }
            cx.notice(Notice::new("NOTICE", "00000", format!("installing required extension \"{required}\"")));
            let cascaded = CreateExtension {
                name: required.as_str().into(),
                if_not_exists: true,
                version: None,
                ..statement.clone()
            };
            let dependents = [self.dependents, std::slice::from_ref(name)].concat();
            create(cx, &cascaded, &dependents).await?;
        }
        Ok(())
    }

    /// Returns the name of an installed extension's schema.
    fn schema_of(&self, extension: &str) -> Option<String> {
        if is_always_installed(extension) {
            return Some(PG_CATALOG.to_owned());
        }
        let catalog = self.cx.catalog();
        let installed = catalog.extension(self.cx.identity().database, extension)?;
        Some(catalog.schemas().name_of(installed.name.schema()).to_owned())
    }

    async fn load(&self, versions: &str, control: &Control) -> Result<Script> {
        let name = self.package.name.as_str();
        let file = format!("{name}--{versions}.sql");
        let bytes = match self.package.origin {
            Origin::BuiltIn => built_in_script(name).unwrap_or_default().as_bytes().to_vec(),
            Origin::Files(node) => self.cx.shared.cluster.monitor().extension_script(node, name, versions).await?,
        };
        let text = script::decode(&file, bytes, control.encoding.as_deref())?;
        let text = script::substitute(&text, &self.placeholders(control), control.module_pathname.as_deref())?;
        script::parse(name, file, text)
    }

    fn placeholders(&self, control: &Control) -> Vec<Placeholder> {
        let schema = |text: String, extension: &str| {
            let subject = format!("extension \"{extension}\" schema");
            self.schema_of(extension).map(|name| Placeholder { text, name, subject })
        };
        let owner = self.cx.identity().current_user.to_string();
        let mut all = vec![Placeholder { text: "@extowner@".into(), name: owner, subject: "extension owner".into() }];
        // The script of a relocatable extension must not store the name of its schema.
        all.extend(schema("@extschema@".into(), &self.package.name).filter(|_| !control.relocatable));
        all.extend(control.requires.iter().filter_map(|own| schema(format!("@extschema:{own}@"), own)));
        all
    }

    /// Returns the extension's schema, those of its requirements, and last that of the temporary objects.
    fn search_path(&self, control: &Control) -> String {
        let schemas =
            std::iter::once(&self.package.name).chain(&control.requires).filter_map(|own| self.schema_of(own));
        let quoted = schemas.filter(|schema| schema != PG_CATALOG).map(|schema| quote_identifier(&schema).into_owned());
        quoted.chain(["pg_temp".to_owned()]).collect::<Vec<String>>().join(", ")
    }

    async fn run(&self, extension: &Extension, script: &Script, control: &Control, as_superuser: bool) -> Result<()> {
        let cx = self.cx;
        let session = &cx.view.session;
        let pending = session.pending_settings.lock().clone();
        let lock_timeout = cx.txn.options().lock_timeout;
        let mut settings = Settings::clone(cx.settings());
        // Otherwise a search path that the caller has just set would replace the script's.
        let settings_version = pending.apply_since(cx.view.settings_version, &mut settings);
        settings.set("search_path", Some(&self.search_path(control)))?;
        settings.set("check_function_bodies", Some("off"))?;
        if settings.sends("notice") {
            settings.set("client_min_messages", Some("warning"))?;
        }
        if as_superuser {
            settings.act_as(BOOTSTRAP_ROLE, true);
        }
        let view = SessionView { settings: Arc::new(settings), settings_version, ..SessionView::clone(&cx.view) };
        let _running = session.extension_script.start(extension.id);
        let result = cx.view.routines.script(view, script).await;
        session.pending_settings.lock().restore(pending);
        cx.txn.set_lock_timeout(lock_timeout);
        result
    }
}
