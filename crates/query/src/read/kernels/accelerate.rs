//! Replaces parts of physical expressions with Atoll's kernels. The optimizer and the sites never see them.
//!
//! Invariant: a kernel has the results and the description of the expression that it replaces, and no further errors.

use super::connective::Connective;
use super::like::Pattern;
use super::{decimal, numeric};
use arrow::array::{Array, BooleanArray, RecordBatch};
use arrow::datatypes::{DataType, Schema};
use datafusion_common::cast::{as_boolean_array, as_string_array};
use datafusion_common::tree_node::{Transformed, TransformedResult, TreeNode, TreeNodeRecursion};
use datafusion_common::{Result, ScalarValue};
use datafusion_expr::{ColumnarValue, Operator};
use datafusion_physical_expr::expressions::{BinaryExpr, LikeExpr, Literal};
use datafusion_physical_expr::{PhysicalExpr, PhysicalExprRef};
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// Returns the expression with faster kernels, or the same pointer if none applies.
pub(in crate::read) fn accelerate(expr: PhysicalExprRef, schema: &Schema) -> Result<PhysicalExprRef> {
    expr.transform_up(|planned| {
        Ok(match Kernel::of(&planned, schema) {
            Some(kernel) => Transformed::yes(kernel.replace(planned)),
            None => Transformed::no(planned),
        })
    })
    .data()
}

/// Like [`accelerate`], for the condition of a filter or a join. Its result may be NULL in place of false.
pub(in crate::read) fn accelerate_condition(expr: PhysicalExprRef, schema: &Schema) -> Result<PhysicalExprRef> {
    let is_conjunction =
        |expr: &PhysicalExprRef| expr.downcast_ref::<BinaryExpr>().is_some_and(|own| *own.op() == Operator::And);
    expr.transform_down(|planned| {
        if !is_conjunction(&planned) {
            return Ok(Transformed::new(accelerate(planned, schema)?, true, TreeNodeRecursion::Jump));
        }
        Ok(match planned.downcast_ref::<BinaryExpr>().and_then(Connective::of) {
            Some(_) => Transformed::yes(Kernel::Connective(Connective::Filter).replace(planned)),
            None => Transformed::no(planned),
        })
    })
    .data()
}

/// Returns the operation that a kernel has replaced, or else the expression itself.
pub(in crate::read) fn planned_expr(expr: &PhysicalExprRef) -> &PhysicalExprRef {
    expr.downcast_ref::<KernelExpr>().map_or(expr, |kernel| &kernel.planned)
}

#[derive(Debug)]
enum Kernel {
    Connective(Connective),
    Decimal(decimal::Operation),
    Like { pattern: Pattern, negated: bool },
    CompareNumerics([bool; 3]),
}

impl Kernel {
    fn replace(self, planned: PhysicalExprRef) -> PhysicalExprRef {
        Arc::new(KernelExpr { planned, kernel: Arc::new(self) })
    }

    fn of(expr: &PhysicalExprRef, schema: &Schema) -> Option<Kernel> {
        let ty = |expr: &PhysicalExprRef| expr.data_type(schema).ok();
        if let Some(binary) = expr.downcast_ref::<BinaryExpr>().filter(|binary| binary.op().is_numerical_operators()) {
            return decimal::Operation::new(&ty(binary.left())?, *binary.op(), &ty(binary.right())?)
                .map(Kernel::Decimal);
        }
        if let Some(binary) = expr.downcast_ref::<BinaryExpr>() {
            if numeric::keyed_column(binary.left()).is_some() {
                return numeric::outcomes(*binary.op()).map(Kernel::CompareNumerics);
            }
            return Connective::of(binary).map(Kernel::Connective);
        }
        let like = expr.downcast_ref::<LikeExpr>().filter(|like| !like.case_insensitive())?;
        match (ty(like.expr())?, like.pattern().downcast_ref::<Literal>()?.value()) {
            (DataType::Utf8, ScalarValue::Utf8(Some(pattern))) => {
                Some(Kernel::Like { pattern: Pattern::new(pattern)?, negated: like.negated() })
            }
            _ => None,
        }
    }
}

#[derive(Debug)]
struct KernelExpr {
    planned: PhysicalExprRef,
    kernel: Arc<Kernel>,
}

impl PhysicalExpr for KernelExpr {
    fn data_type(&self, schema: &Schema) -> Result<DataType> {
        self.planned.data_type(schema)
    }

    fn nullable(&self, schema: &Schema) -> Result<bool> {
        self.planned.nullable(schema)
    }

    fn evaluate(&self, batch: &RecordBatch) -> Result<ColumnarValue> {
        let operands = self.planned.children();
        let rows = batch.num_rows();
        let first = || operands[0].evaluate(batch);
        Ok(ColumnarValue::Array(match &*self.kernel {
            Kernel::Connective(connective) => {
                let left = first()?.into_array(rows)?;
                Arc::new(connective.apply(as_boolean_array(&left)?, operands[1], batch)?)
            }
            Kernel::CompareNumerics(outcomes) => match numeric::compare(&operands, *outcomes, batch) {
                Some(results) => Arc::new(results),
                None => return self.planned.evaluate(batch),
            },
            Kernel::Decimal(operation) => operation.apply(&first()?, &operands[1].evaluate(batch)?, rows)?,
            Kernel::Like { pattern, negated } => {
                let texts = first()?.into_array(rows)?;
                let matches = pattern.matches(as_string_array(&texts)?);
                Arc::new(BooleanArray::new(if *negated { !&matches } else { matches }, texts.nulls().cloned()))
            }
        }))
    }

    fn children(&self) -> Vec<&PhysicalExprRef> {
        self.planned.children()
    }

    fn with_new_children(self: Arc<Self>, children: Vec<PhysicalExprRef>) -> Result<PhysicalExprRef> {
        let planned = self.planned.clone().with_new_children(children)?;
        Ok(Arc::new(KernelExpr { planned, kernel: self.kernel.clone() }))
    }

    fn fmt_sql(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.planned.fmt_sql(f)
    }
}

impl fmt::Display for KernelExpr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.planned, f)
    }
}

impl PartialEq for KernelExpr {
    fn eq(&self, other: &Self) -> bool {
        self.planned.eq(&other.planned)
    }
}

impl Eq for KernelExpr {}

impl Hash for KernelExpr {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.planned.hash(state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arrow::array::{ArrayRef, Decimal128Array, StringArray};
    use datafusion_physical_expr::expressions::{col, lit};

    fn check(planned: PhysicalExprRef, batch: &RecordBatch) -> Result<()> {
        let faster = accelerate(planned.clone(), &batch.schema())?;
        assert!(!Arc::ptr_eq(&planned, &faster), "{planned}");
        let results = |expr: &PhysicalExprRef| expr.evaluate(batch).ok()?.into_array(batch.num_rows()).ok();
        assert_eq!(results(&faster), results(&planned), "{planned}");
        Ok(())
    }

    #[test]
    fn decimal_arithmetic_equals_arrow() -> Result<()> {
        let values = [Some(-7), None, Some(i64::MIN.into()), Some(i64::MAX.into()), Some(1 << 63), Some(1 << 125)];
        let column = |scale| -> ArrayRef {
            Arc::new(Decimal128Array::from(values.to_vec()).with_data_type(DataType::Decimal128(38, scale)))
        };
        let batch = RecordBatch::try_from_iter([("a", column(0)), ("b", column(18))])?;
        let constant = |value| lit(ScalarValue::Decimal128(value, 5, 2));
        let operands = [col("a", &batch.schema())?, col("b", &batch.schema())?, constant(Some(-150)), constant(None)];
        for operator in [Operator::Plus, Operator::Minus, Operator::Multiply] {
            for (pair, rows) in (0..16).flat_map(|pair| (4..=6).map(move |rows| (pair, rows))) {
                let expr = BinaryExpr::new(operands[pair / 4].clone(), operator, operands[pair % 4].clone());
                check(Arc::new(expr), &batch.slice(0, rows))?;
            }
        }
        Ok(())
    }

    #[test]
    fn like_equals_arrow() -> Result<()> {
        let text = |bits: u32| (0..bits.ilog2()).map(|bit| if (bits >> bit) & 1 == 0 { 'a' } else { 'é' }).collect();
        let texts: StringArray =
            (1..200).map(|bits| (bits % 17 != 0).then(|| -> String { text(bits % 70 + 1) })).collect();
        let batch = RecordBatch::try_from_iter([("t", Arc::new(texts) as ArrayRef)])?.slice(3, 190);
        for pattern in ["%aa%", "%aé%éa%", "a%a%a", "%é%%aa", "aé%aéa%", "%x%"] {
            for negated in [false, true] {
                check(Arc::new(LikeExpr::new(negated, false, col("t", &batch.schema())?, lit(pattern))), &batch)?;
            }
        }
        Ok(())
    }
}
