//! Lists of computed rows that can grow beyond memory: results, transition tables and the input of COPY.

use atoll_model::Result;
use atoll_ports::spool::{Codec, Spool};
use atoll_sql::types::{Datum, ExactFormat};

/// Rows with the values that a statement computes with.
pub type RowSpool = Spool<DatumRows>;

/// The codec of a [`RowSpool`].
#[derive(Clone, Default)]
pub struct DatumRows(ExactFormat);

impl Codec for DatumRows {
    type Item = Vec<Datum>;

    fn size(row: &Vec<Datum>) -> usize {
        size_of::<Vec<Datum>>() + row.iter().map(Datum::memory_size).sum::<usize>()
    }

    fn encode(&mut self, row: &Vec<Datum>, out: &mut Vec<u8>) -> Result<()> {
        self.0.encode(row, out);
        Ok(())
    }

    fn decode(&self, mut bytes: &[u8]) -> Result<Vec<Datum>> {
        self.0.decode(&mut bytes)
    }
}

/// The values that a routine returns, one for each row.
pub type ValueSpool = Spool<Datums>;

/// The codec of a [`ValueSpool`].
#[derive(Clone, Default)]
pub struct Datums(ExactFormat);

impl Codec for Datums {
    type Item = Datum;

    fn size(value: &Datum) -> usize {
        value.memory_size()
    }

    fn encode(&mut self, value: &Datum, out: &mut Vec<u8>) -> Result<()> {
        self.0.encode(std::slice::from_ref(value), out);
        Ok(())
    }

    fn decode(&self, mut bytes: &[u8]) -> Result<Datum> {
        Ok(self.0.decode(&mut bytes)?.pop().unwrap_or_default())
    }
}
