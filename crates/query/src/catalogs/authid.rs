//! `pg_authid`, `pg_shadow` and `pg_group`, which present the roles in other forms.
//!
//! Invariant: a statement that reads a password fails. With a placeholder instead, `pg_dumpall` would write a dump that
//! sets wrong passwords.

use super::declare::{declare, list};
use super::roles::memberships;
use super::table::{Context, Declaration, RowGenerator};
use atoll_model::{Error, Result};
use atoll_sql::types::Datum;

pub(super) fn tables() -> Vec<Declaration> {
    let roles = Declaration {
        name: "pg_authid",
        columns: "oid:oid rolname:name rolsuper:bool rolinherit:bool rolcreaterole:bool rolcreatedb:bool \
            rolcanlogin:bool rolreplication:bool rolbypassrls:bool rolconnlimit:int4 rolpassword:text \
            rolvaliduntil:timestamptz",
        rows: RowGenerator::Fallible(|cx| Box::pin(rows_from(cx, "pg_roles"))),
    };
    let users = Declaration {
        name: "pg_shadow",
        columns: "usename:name usesysid:oid usecreatedb:bool usesuper:bool userepl:bool usebypassrls:bool passwd:text \
            valuntil:timestamptz useconfig:text[]",
        rows: RowGenerator::Fallible(|cx| Box::pin(rows_from(cx, "pg_user"))),
    };
    let groups = declare! { pg_group(cx) for role in cx.catalog.roles().all().filter(|role| !role.login) =>
        groname: name = &role.name, grosysid: oid = cx.role(&role.name), grolist: _oid = members(cx, &role.name),
    };
    vec![roles, users, groups]
}

fn members(cx: &Context<'_>, role: &str) -> Vec<u32> {
    list(memberships(cx.catalog).into_iter().filter(|own| own.0 == role).map(|own| cx.role(own.1)))
}

/// Takes each column from the column of the same name in another table.
async fn rows_from(cx: Context<'_>, source: &'static str) -> Result<Vec<Vec<Datum>>> {
    let missing = || Error::internal("a view of roles has no source");
    let (own, source) = cx.system_tables.get(&cx.oid).zip(cx.catalog_table(source)).ok_or_else(missing)?;
    let mut positions = Vec::new();
    for (index, column) in own.definition().columns.iter().enumerate() {
        if matches!(column.name.as_str(), "rolpassword" | "passwd") && cx.read.contains(&index) {
            return Err(Error::unsupported("passwords of roles cannot be read")
                .hint("Select only the other columns. For pg_dumpall, use --no-role-passwords."));
        }
        positions.push(source.definition().column_index(&column.name).ok_or_else(missing)?);
    }
    let context = Context { read: &positions, ..cx };
    let rows = source.rows(&context).await?;
    Ok(list(rows.iter().map(|row| list(positions.iter().map(|position| row[*position].clone())))))
}
