//! The fields and literals of a plan, as Arrow IPC streams. The schema of the first stream has the fields. Each further
//! stream has the literals of one type.
//!
//! Invariant: types, metadata and the bits of floats are preserved.

use super::message::{FieldIndex, ValueIndex};
use arrow::array::{Array, ArrayRef, RecordBatch};
use arrow::compute::concat;
use arrow::datatypes::{DataType, FieldRef, Schema, SchemaRef};
use arrow::ipc::reader::StreamReader;
use arrow::ipc::writer::StreamWriter;
use datafusion_common::{Result, ScalarValue};

#[derive(Default)]
pub(super) struct ConstantWriter {
    fields: Vec<FieldRef>,
    values: Vec<(DataType, Vec<ScalarValue>)>,
}

impl ConstantWriter {
    pub fn field(&mut self, field: &FieldRef) -> FieldIndex {
        self.fields.iter().rposition(|own| own == field).unwrap_or_else(|| {
            self.fields.push(field.clone());
            self.fields.len() - 1
        })
    }

    pub fn value(&mut self, value: &ScalarValue) -> ValueIndex {
        let ty = value.data_type();
        let array = self.values.iter().position(|(own, _)| *own == ty).unwrap_or(self.values.len());
        if array == self.values.len() {
            self.values.push((ty, Vec::new()));
        }
        let values = &mut self.values[array].1;
        values.push(value.clone());
        (array, values.len() - 1)
    }

    pub fn finish(self) -> Result<Vec<Vec<u8>>> {
        let mut streams = vec![StreamWriter::try_new(Vec::<u8>::new(), &Schema::new(self.fields))?.into_inner()?];
        for (_, values) in self.values {
            let arrays = values.iter().map(ScalarValue::to_array).collect::<Result<Vec<_>>>()?;
            let array = concat(&arrays.iter().map(|array| &**array).collect::<Vec<&dyn Array>>())?;
            let batch = RecordBatch::try_from_iter_with_nullable([("value", array, true)])?;
            let mut writer = StreamWriter::try_new(Vec::<u8>::new(), batch.schema_ref())?;
            writer.write(&batch)?;
            streams.push(writer.into_inner()?);
        }
        Ok(streams)
    }
}

pub(super) struct Constants {
    fields: SchemaRef,
    values: Vec<ArrayRef>,
}

impl Constants {
    pub fn read(streams: &[Vec<u8>]) -> Option<Constants> {
        let mut readers = streams.iter().map(|bytes| StreamReader::try_new(bytes.as_slice(), None).ok());
        let fields = readers.next()??.schema();
        let values = readers.map(|reader| reader?.next()?.ok()?.columns().first().cloned());
        Some(Constants { fields, values: values.collect::<Option<_>>()? })
    }

    pub fn field(&self, index: FieldIndex) -> Option<FieldRef> {
        self.fields.fields().get(index).cloned()
    }

    pub fn value(&self, (array, row): ValueIndex) -> Option<ScalarValue> {
        ScalarValue::try_from_array(self.values.get(array).filter(|array| row < array.len())?, row).ok()
    }
}
