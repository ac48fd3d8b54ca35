//! The objects that a statement names, apart from those of its plan.
//!
//! Invariant: this never fails. A name that cannot be resolved is listed as it was written.

use crate::ddl::Binder;
use atoll_model::Privileges;
use atoll_query::row::UsedObject;
use atoll_sql::syntax::quote_identifier;
use atoll_sql::syntax::tree::{
    BackupAction, BackupLocation, ClusterOperation, GrantTarget, ObjectKind, ObjectName, Persistence, Phrase,
    QualifiedName, RoleName, Statement,
};

/// Returns the objects of a statement. Call it before the statement can drop or rename them.
pub(super) fn named_by(binder: &Binder<'_>, statement: &Statement) -> Vec<UsedObject> {
    let mut list = List { binder, objects: Vec::new() };
    list.add_statement(statement);
    list.objects
}

struct List<'a> {
    binder: &'a Binder<'a>,
    objects: Vec<UsedObject>,
}

impl List<'_> {
    fn add_statement(&mut self, statement: &Statement) {
        use ObjectKind as O;
        use Statement as S;
        match statement {
            S::Explain { statement, .. } => self.add_statement(statement),
            S::Truncate { tables, cascade, .. } => {
                tables.iter().for_each(|own| self.add_truncated(&own.name, *cascade))
            }
            S::Lock { tables, .. } => tables.iter().for_each(|table| self.add_existing(O::Table, &table.name)),
            S::CreateTable(create) if create.persistence == Persistence::Temporary => {
                self.objects
                    .push(UsedObject::named("table", format!("pg_temp.{}", quote_identifier(&create.name.name))));
            }
            S::CreateTable(create) => self.add_new(create.kind, &create.name),
            S::CreateView(create) => self.add_new(O::View, &create.name),
            S::CreateSequence(create) => self.add_new(O::Sequence, &create.name),
            S::CreateType { name, .. } => self.add_new(O::Type, name),
            S::CreateDomain(create) => self.add_new(O::Domain, &create.name),
            S::CreateCollation { name, .. } => self.add_new(O::Collation, name),
            S::CreateFunction(create) if create.procedure => self.add_new(O::Procedure, &create.name),
            S::CreateFunction(create) => self.add_new(O::Function, &create.name),
            S::CreateIndex(create) => self.add_part("index", create.name.as_deref(), &create.table.name),
            S::CreateTrigger(create) => self.add_part("trigger", Some(create.name.as_str()), &create.table),
            S::CreatePolicy { policy, .. } | S::AlterPolicy(policy) => {
                self.add_part("policy", Some(policy.name.as_str()), &policy.table);
            }
            S::AlterTable(alter) => self.add_existing(alter.kind, &alter.table.name),
            S::AlterSequence { name, .. } => self.add_existing(O::Sequence, name),
            S::AlterType { name, .. } => self.add_existing(O::Type, name),
            S::AlterDomain { name, .. } => self.add_existing(O::Domain, name),
            S::RefreshMaterializedView { name, .. } => self.add_existing(O::MaterializedView, name),
            S::AlterFunction(alter) => self.add_object(alter.function.kind, &alter.function.name),
            S::AlterObject(alter) => self.add_object(alter.object.kind, &alter.object.name),
            S::Comment { object, .. } => self.add_object(object.kind, &object.name),
            S::Drop(drop) => drop.names.iter().for_each(|name| self.add_object(drop.kind, name)),
            S::CreateSchema(create) => create.name.iter().for_each(|name| self.add_plain("schema", name)),
            S::CreateDatabase { name, .. } | S::AlterDatabase { name, .. } => self.add_plain("database", name),
            S::CreateExtension(create) => self.add_plain("extension", &create.name),
            S::Publication(name, _) => self.add_plain("publication", name),
            S::Subscription(name, _) => self.add_plain("subscription", name),
            S::Changefeed(name, _) => self.add_plain("changefeed", name),
            S::Repository(name, _) => self.add_plain("repository", name),
            S::CreateSite { name, .. } | S::AlterSite { name, .. } => self.add_plain("site", name),
            S::CreateConsumer(create) => self.add_plain("consumer", &create.name),
            S::AlterConsumer { name, .. } => self.add_plain("consumer", name),
            S::CreateEndpoint(create) => self.objects.push(UsedObject::named("endpoint", create.name.to_string())),
            S::CreateRole { name, .. } => self.add_plain("role", name),
            S::AlterRole { role, .. } | S::AlterRoleSetting { role: Some(role), .. } => self.add_roles([role]),
            S::AlterGroup { group, members, .. } => self.add_roles([group].into_iter().chain(members)),
            S::DropRole { roles, .. } | S::DropOwned { roles, .. } => self.add_roles(roles),
            S::ReassignOwned { from, to } => self.add_roles(from.iter().chain([to])),
            S::GrantRole { roles, change } => {
                roles.iter().for_each(|role| self.add_plain("role", role));
                self.add_roles(&change.grantees);
            }
            S::Grant(grant) | S::AlterDefaultPrivileges { grant, .. } => {
                match &grant.target {
                    GrantTarget::Objects { kind, names } => names.iter().for_each(|name| self.add_object(*kind, name)),
                    GrantTarget::AllInSchemas { schemas, .. } => {
                        schemas.iter().for_each(|schema| self.add_plain("schema", schema));
                    }
                    GrantTarget::Future(_) => {}
                }
                self.add_roles(&grant.change.grantees);
            }
            S::ClusterOperation(operation) => self.add_operation(operation),
            _ => {}
        }
    }

    fn add_operation(&mut self, operation: &ClusterOperation) {
        match operation {
            ClusterOperation::ChangeLayout(change) => self.add_existing(change.kind, &change.table),
            ClusterOperation::SetSetting(name, _) | ClusterOperation::ResetSetting(Some(name)) => {
                self.add_plain("setting", name);
            }
            ClusterOperation::Standby(atoll_sql::syntax::tree::StandbyAction::Start { repository, .. }) => {
                self.add_plain("repository", repository);
            }
            ClusterOperation::Backup(action, location) => {
                if let BackupLocation::Repository(name) = location {
                    self.add_plain("repository", name);
                }
                if let BackupAction::Restore(restore) = action {
                    restore
                        .table
                        .iter()
                        .chain(&restore.new_name)
                        .for_each(|name| self.add_new(ObjectKind::Table, name));
                }
            }
            _ => {}
        }
    }

    fn add_plain(&mut self, kind: &'static str, name: &str) {
        self.objects.push(UsedObject::named(kind, quote_identifier(name).into_owned()));
    }

    fn add_roles<'r>(&mut self, roles: impl IntoIterator<Item = &'r RoleName>) {
        let identity = self.binder.identity;
        for role in roles {
            match role {
                RoleName::Named(name) => self.add_plain("role", name),
                RoleName::CurrentUser => self.add_plain("role", &identity.current_user),
                RoleName::SessionUser => self.add_plain("role", &identity.session_user),
                RoleName::Public => self.add_plain("role", "public"),
            }
        }
    }

    fn add_new(&mut self, kind: ObjectKind, name: &QualifiedName) {
        self.objects.push(match self.binder.creation_name(name) {
            Ok(resolved) => UsedObject::in_schema(noun(kind), self.binder.catalog, &resolved),
            Err(_) => UsedObject::named(noun(kind), name.to_string()),
        });
    }

    fn add_existing(&mut self, kind: ObjectKind, name: &QualifiedName) {
        use ObjectKind as O;
        let is_relation = matches!(kind, O::Table | O::View | O::MaterializedView | O::Index | O::Sequence | O::Topic);
        let resolved = if is_relation { self.binder.find_relation(name).ok().flatten() } else { None };
        self.objects.push(match resolved {
            Some(resolved) => UsedObject::in_schema(noun(kind), self.binder.catalog, &resolved),
            None => UsedObject::named(noun(kind), name.to_string()),
        });
    }

    fn add_part(&mut self, kind: &'static str, name: Option<&str>, table: &QualifiedName) {
        if let Some(name) = name {
            self.add_plain(kind, name);
        }
        self.add_existing(ObjectKind::Table, table);
    }

    fn add_object(&mut self, kind: ObjectKind, name: &ObjectName) {
        match name {
            ObjectName::Plain(name) => self.add_existing(kind, name),
            ObjectName::Member { name, parent, on_domain } => {
                self.objects.push(UsedObject::named(noun(kind), quote_identifier(name).into_owned()));
                self.add_existing(if *on_domain { ObjectKind::Domain } else { ObjectKind::Table }, parent);
            }
            other => self.objects.push(UsedObject::named(noun(kind), other.to_string())),
        }
    }

    fn add_truncated(&mut self, name: &QualifiedName, cascades: bool) {
        let Ok(Some(resolved)) = self.binder.find_relation(name) else {
            return self.add_existing(ObjectKind::Table, name);
        };
        let table = UsedObject::table(self.binder.catalog, &resolved, Privileges::TRUNCATE);
        let dependents = if cascades { table.truncated_dependents(self.binder.catalog) } else { Vec::new() };
        self.objects.push(table);
        self.objects.extend(dependents);
    }
}

fn noun(kind: ObjectKind) -> String {
    kind.keywords().to_ascii_lowercase()
}
