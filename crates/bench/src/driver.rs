//! Connections through `tokio-postgres`, for the benchmarks that prepare statements.

use tokio_postgres::{Client, NoTls};

use crate::error::{BenchError, unexpected};

pub async fn connect(url: &str) -> Result<Client, BenchError> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await.map_err(client_error)?;
    tokio::spawn(connection);
    Ok(client)
}

/// Converts a client error, including the server's message, which its `Display` omits.
pub fn client_error(error: tokio_postgres::Error) -> BenchError {
    error.as_db_error().map_or_else(|| unexpected(&error), unexpected)
}
