//! Decompresses the pages of a Parquet file.
//!
//! Invariant: the output has the size that the page declares, for which memory has been reserved. The library's codecs
//! would allocate whatever the compressed data expands to.

use super::source::damaged;
use atoll_model::{Error, Result};
use flate2::read::MultiGzDecoder;
use lz4_flex::frame::FrameDecoder;
use std::io::{self, Read};

const BROTLI_BUFFER_BYTES: usize = 4096;
/// The first seven bits of a Brotli stream with a window of up to 1 GiB. That extension is not part of the standard.
const BROTLI_LARGE_WINDOW: u8 = 0x11;

#[derive(Clone, Copy, Debug)]
pub(super) enum Codec {
    Snappy,
    Gzip,
    Brotli,
    /// LZ4 in any of the three formats that writers have used under this name.
    Lz4,
    Zstd,
    Lz4Raw,
}

impl Codec {
    /// Returns the codec with a number in Parquet's definition, or `None` for no compression.
    pub(super) fn from_number(number: i32) -> Result<Option<Codec>> {
        Ok(Some(match number {
            0 => return Ok(None),
            1 => Codec::Snappy,
            2 => Codec::Gzip,
            3 => {
                return Err(Error::unsupported("Parquet files with LZO compression are not supported")
                    .hint("Write the file with Snappy, zstd, gzip, Brotli or LZ4 compression."));
            }
            4 => Codec::Brotli,
            5 => Codec::Lz4,
            6 => Codec::Zstd,
            7 => Codec::Lz4Raw,
            _ => return Err(damaged(format!("compression method {number} is unknown"))),
        }))
    }

    /// Decompresses `input`, which must fill `output` exactly.
    pub(super) fn decompress(self, input: &[u8], output: &mut [u8]) -> Result<()> {
        let length = match self {
            Codec::Snappy => snap::raw::Decoder::new().decompress(input, output).map_err(io::Error::other),
            Codec::Gzip => read_all(MultiGzDecoder::new(input), output),
            Codec::Brotli => brotli(input, output),
            Codec::Lz4 => hadoop_lz4(input, output)
                .or_else(|_| read_all(FrameDecoder::new(input), output))
                .or_else(|_| raw_lz4(input, output)),
            Codec::Zstd => zstd::bulk::decompress_to_buffer(input, output),
            Codec::Lz4Raw => raw_lz4(input, output),
        };
        match length {
            Ok(length) if length == output.len() => Ok(()),
            Ok(_) => Err(damaged("a page is shorter than it declares")),
            Err(error) => Err(damaged(format!("could not decompress a page with {self:?}: {error}"))),
        }
    }
}

fn read_all(mut decoder: impl Read, output: &mut [u8]) -> io::Result<usize> {
    decoder.read_exact(output)?;
    if decoder.read(&mut [0])? > 0 {
        return Err(io::Error::other("it is longer than it declares"));
    }
    Ok(output.len())
}

fn brotli(input: &[u8], output: &mut [u8]) -> io::Result<usize> {
    if input.first().is_some_and(|byte| byte & 0x7f == BROTLI_LARGE_WINDOW) {
        return Err(io::Error::other("its window is too large"));
    }
    read_all(brotli_decompressor::Decompressor::new(input, BROTLI_BUFFER_BYTES), output)
}

fn raw_lz4(input: &[u8], output: &mut [u8]) -> io::Result<usize> {
    lz4_flex::block::decompress_into(input, output).map_err(|error| io::Error::other(error.to_string()))
}

/// Decompresses blocks that each start with their plain and their compressed size.
fn hadoop_lz4(mut input: &[u8], output: &mut [u8]) -> io::Result<usize> {
    let mut length = 0;
    while !input.is_empty() {
        let plain_bytes = take_size(&mut input)?;
        let stored_bytes = take_size(&mut input)?;
        let block = input.split_off(..stored_bytes).ok_or(io::ErrorKind::UnexpectedEof)?;
        if raw_lz4(block, &mut output[length..])? != plain_bytes {
            return Err(io::ErrorKind::InvalidData.into());
        }
        length += plain_bytes;
    }
    Ok(length)
}

fn take_size(input: &mut &[u8]) -> io::Result<usize> {
    let mut bytes = [0; 4];
    input.read_exact(&mut bytes)?;
    Ok(u32::from_be_bytes(bytes) as usize)
}
