//! Generates and loads vectors that resemble embeddings: they form clusters, and vary mostly in a few directions.
//!
//! Invariant: a vector depends only on its number, so all servers get the same ones.

use std::error::Error;
use std::ops::Range;
use std::sync::LazyLock;

use bytes::BytesMut;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio_postgres::types::{IsNull, ToSql, Type, to_sql_checked};

use crate::error::BenchError;
use crate::servers::Server;

pub(super) const DIMENSIONS: usize = 384;
/// The number of values of the column `part`.
pub(super) const PARTS: i32 = 1000;

const CLUSTERS: usize = 100;
const DIRECTIONS: usize = 32;
/// The greatest deviation from the center of a cluster: along each direction, and in each dimension.
const DIRECTED_SPREAD: f32 = 0.3;
const NOISE: f32 = 0.1;

/// The number of rows in one transaction.
const COPY_ROWS: i32 = 20_000;
const COPY_HEADER: &[u8] = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0";
const COPY_TRAILER: [u8; 2] = [0xff; 2];

/// The centers of the clusters, and then the directions.
static BASIS: LazyLock<Vec<Elements>> = LazyLock::new(|| {
    let mut random = StdRng::seed_from_u64(u64::MAX);
    (0..CLUSTERS + DIRECTIONS).map(|_| std::array::from_fn(|_| random.random_range(-1.0_f32..1.0))).collect()
});

pub(super) type Elements = [f32; DIMENSIONS];

/// Returns the elements of the vector with this number.
pub(super) fn elements(number: i32) -> Elements {
    let mut random = StdRng::seed_from_u64(number.cast_unsigned().into());
    let (centers, directions) = BASIS.split_at(CLUSTERS);
    let mut elements = centers[random.random_range(0..CLUSTERS)];
    for direction in directions {
        let weight: f32 = random.random_range(-DIRECTED_SPREAD..DIRECTED_SPREAD);
        elements.iter_mut().zip(direction).for_each(|(element, step)| *element += weight * step);
    }
    for element in &mut elements {
        let noise: f32 = random.random_range(-NOISE..NOISE);
        *element += noise;
    }
    elements
}

/// A `vector` in binary format.
#[derive(Debug)]
pub(super) struct Vector(Vec<u8>);

impl Vector {
    pub(super) fn numbered(number: i32) -> Vector {
        let mut bytes = [DIMENSIONS as u16, 0].map(u16::to_be_bytes).concat();
        for element in elements(number) {
            bytes.extend_from_slice(&element.to_be_bytes());
        }
        Vector(bytes)
    }
}

impl ToSql for Vector {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        out.extend_from_slice(&self.0);
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}

/// Adds the rows with these IDs to the table `items`.
pub(super) async fn copy(server: &Server, ids: Range<i32>) -> Result<(), BenchError> {
    let end = ids.end;
    for first in ids.step_by(COPY_ROWS as usize) {
        copy_at_once(server, first..end.min(first + COPY_ROWS)).await?;
    }
    Ok(())
}

async fn copy_at_once(server: &Server, ids: Range<i32>) -> Result<(), BenchError> {
    let mut client = server.target.connect().await?;
    client.copy_start("COPY items FROM STDIN (FORMAT binary)").await?;
    client.copy_data(COPY_HEADER).await?;
    for id in ids {
        let fields = [id.to_be_bytes().to_vec(), (id % PARTS).to_be_bytes().to_vec(), Vector::numbered(id).0];
        let mut row = (fields.len() as u16).to_be_bytes().to_vec();
        for field in fields {
            row.extend((field.len() as u32).to_be_bytes());
            row.extend(field);
        }
        client.copy_data(&row).await?;
    }
    client.copy_data(&COPY_TRAILER).await?;
    client.copy_end().await?;
    client.close().await;
    Ok(())
}
