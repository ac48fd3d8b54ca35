//! Runs the statements of a case on one server, and keeps their results for comparison.

use std::error::Error;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use tokio_postgres::types::{Format, FromSql, IsNull, ToSql, Type, to_sql_checked};
use tokio_postgres::{Client, Row, Statement};

use super::case::{Case, Delivery};
use crate::driver::{client_error, connect};
use crate::error::BenchError;

/// The parameters of one run.
pub(super) type Parameters = Vec<Text>;

/// A parameter of any type, in text format.
#[derive(Debug)]
pub(super) struct Text(pub(super) String);

impl ToSql for Text {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        out.extend_from_slice(self.0.as_bytes());
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    fn encode_format(&self, _: &Type) -> Format {
        Format::Text
    }

    to_sql_checked!();
}

/// A result value of any type, in binary format.
#[derive(PartialEq)]
struct Binary<'a>(&'a [u8]);

impl<'a> FromSql<'a> for Binary<'a> {
    fn from_sql(_: &Type, bytes: &'a [u8]) -> Result<Self, Box<dyn Error + Sync + Send>> {
        Ok(Binary(bytes))
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}

/// The outcome of several runs of a case.
#[derive(Default)]
pub(super) struct Runs {
    pub(super) elapsed: Duration,
    rows: Vec<Row>,
}

impl Runs {
    pub(super) fn has_same_rows(&self, other: &Runs) -> bool {
        self.values().eq(other.values())
    }

    fn values(&self) -> impl Iterator<Item = Option<Binary<'_>>> {
        self.rows.iter().flat_map(|row| (0..row.len()).map(|column| row.get(column)))
    }
}

/// A connection on which a case has been prepared.
pub(super) struct Session<'a> {
    case: &'a Case,
    url: &'a str,
    pub(super) client: Client,
    prepared: Vec<Statement>,
    /// True if each run sends the text again, so that the server plans it.
    is_unprepared: bool,
}

impl<'a> Session<'a> {
    pub(super) async fn open(case: &'a Case, url: &'a str, is_unprepared: bool) -> Result<Self, BenchError> {
        let client = connect(url).await?;
        for statement in &case.preparation {
            client.batch_execute(statement).await.map_err(client_error)?;
        }
        let mut prepared = Vec::new();
        if case.delivery == Delivery::Extended {
            for statement in &case.statements {
                prepared.push(client.prepare(statement).await.map_err(client_error)?);
            }
        }
        Ok(Session { case, url, client, prepared, is_unprepared })
    }

    /// Runs the case once for each set of parameters.
    pub(super) async fn run(&self, sets: &[Parameters]) -> Result<Runs, BenchError> {
        let mut rows = Vec::new();
        let started_at = Instant::now();
        for parameters in sets {
            match self.case.delivery {
                Delivery::Extended => self.run_extended(parameters, &mut rows).await?,
                Delivery::Simple => self.run_simple(&self.client).await?,
                Delivery::NewConnection => self.run_simple(&connect(self.url).await?).await?,
            }
        }
        Ok(Runs { elapsed: started_at.elapsed(), rows })
    }

    async fn run_extended(&self, parameters: &Parameters, rows: &mut Vec<Row>) -> Result<(), BenchError> {
        for (text, statement) in self.case.statements.iter().zip(&self.prepared) {
            let types = statement.params();
            let values = parameters.iter().take(types.len()).map(|value| value as &(dyn ToSql + Sync));
            let result = if self.is_unprepared {
                self.client.query_typed(text, &values.zip(types.iter().cloned()).collect::<Vec<_>>()).await
            } else {
                self.client.query(statement, &values.collect::<Vec<_>>()).await
            };
            rows.extend(result.map_err(client_error)?);
        }
        Ok(())
    }

    async fn run_simple(&self, client: &Client) -> Result<(), BenchError> {
        for statement in &self.case.statements {
            client.batch_execute(statement).await.map_err(client_error)?;
        }
        Ok(())
    }
}
