//! `pg_opfamily`, and the operators and support functions of each family.
//!
//! Invariant: every member is in `pg_operator` or `pg_proc`. Every family is in `pg_catalog`, so `pg_dump` skips it.

use super::declare::declare;
use super::table::Declaration;
use crate::system::operator_classes::FAMILIES;
use crate::system::{definitions as def, lookup};
use atoll_sql::catalog::reference::{OperatorFamily, operator_families};
use atoll_sql::catalog::{self, TypeId};

const FIRST_MEMBER_OID: u32 = 10_000;

pub(super) fn tables() -> Vec<Declaration> {
    let families = declare! { pg_opfamily(_) for &(oid, method, name) in FAMILIES.iter() =>
        oid: oid = oid, opfmethod: oid = method, opfname: name = name, opfnamespace: oid = def::PG_CATALOG,
        opfowner: oid = def::OWNER,
    };
    let operators = declare! { pg_amop(_)
        for (oid, (family, [strategy, operator, sort_family])) in members(OperatorFamily::operators) =>
        oid: oid = oid, amopfamily: oid = family.oid, amoplefttype: oid = operand(operator, 0),
        amoprighttype: oid = operand(operator, 1), amopstrategy: int2 = strategy,
        amoppurpose: char = if sort_family == 0 { 's' } else { 'o' }, amopopr: oid = operator,
        amopmethod: oid = family.method, amopsortfamily: oid = sort_family,
    };
    let functions = declare! { pg_amproc(cx)
        for (oid, (family, [number, left, right, function])) in members(OperatorFamily::functions) =>
        oid: oid = oid, amprocfamily: oid = family.oid, amproclefttype: oid = left, amprocrighttype: oid = right,
        amprocnum: int2 = number, amproc: regproc = lookup::named(cx.reader, TypeId::REGPROC, function),
    };
    vec![families, operators, functions]
}

/// Assigns OIDs to the members of all families.
fn members<I: Iterator>(of: fn(OperatorFamily) -> I) -> Vec<(u32, (OperatorFamily, I::Item))> {
    let all = operator_families().flat_map(|family| of(family).map(move |member| (family, member)));
    (FIRST_MEMBER_OID..).zip(all).collect()
}

fn operand(operator: u32, position: usize) -> Option<u32> {
    let all = catalog::operators();
    let index = all.binary_search_by_key(&operator, |own| own.oid).ok()?;
    all[index].operands.get(position).map(|ty| ty.oid())
}
