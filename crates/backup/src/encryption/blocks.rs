//! The format of an encrypted object: a header, and blocks that AES-256-GCM encrypts separately.
//!
//! The header has a magic number, the ID of the key and a random salt. A block has the length of its content, the
//! ciphertext and a tag. All blocks but the last are full, so a range can be read without the blocks before it.
//!
//! Invariant: a reader returns only bytes that were written at that position under that name. The object's cipher
//! depends on its header and its name, and a block's nonce is its index. Whether an object is complete is for its own
//! format to check, as without encryption.

use crate::job::blocking;
use crate::keys::{Key, KeyId};
use crate::store::RepositoryStore;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::objects::ObjectBytes;
use bytes::{Buf as _, Bytes, BytesMut};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use ring::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};
use ring::rand::{SecureRandom as _, SystemRandom};
use std::ops::Range;
use std::sync::Arc;

const MAGIC: &[u8] = b"ATOLLENC";
const SALT_BYTES: usize = 32;
pub(super) const HEADER_BYTES: usize = MAGIC.len() + size_of::<u64>() + SALT_BYTES;

/// The size of the content of a full block.
pub(super) const BLOCK_BYTES: usize = 64 << 10;
const TAG_BYTES: usize = 16;

/// The number of bytes that a block adds to its content.
pub(super) const BLOCK_OVERHEAD: usize = size_of::<u32>() + TAG_BYTES;

/// Returns the size of an object whose content has this size.
fn stored_size(content: u64) -> u64 {
    HEADER_BYTES as u64 + content + content.div_ceil(BLOCK_BYTES as u64) * BLOCK_OVERHEAD as u64
}

/// The inverse of [`stored_size`].
pub(super) fn content_size(stored: u64) -> u64 {
    let blocks = stored.saturating_sub(HEADER_BYTES as u64);
    blocks.saturating_sub(blocks.div_ceil((BLOCK_BYTES + BLOCK_OVERHEAD) as u64) * BLOCK_OVERHEAD as u64)
}

fn nonce(index: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[NONCE_LEN - size_of::<u64>()..].copy_from_slice(&index.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

/// Returns the bytes to store under `name`. Each call has a new salt, so a name can safely be written again.
pub(super) fn encrypt(key: &Key, name: &str, content: ObjectBytes) -> Result<ObjectBytes> {
    let mut salt = [0_u8; SALT_BYTES];
    SystemRandom::new().fill(&mut salt).map_err(|_| Error::internal("could not generate random bytes"))?;
    let header = [MAGIC, &key.id.0.to_be_bytes()[..], &salt[..]].concat();
    let cipher = key.cipher(&header, name)?;
    let content = content.fuse().boxed();
    let blocks = stream::try_unfold(Encryptor { cipher, content, pending: Bytes::new(), index: 0 }, Encryptor::advance);
    Ok(stream::iter([Ok::<_, Error>(Bytes::from(header))]).chain(blocks).boxed())
}

struct Encryptor {
    cipher: Arc<LessSafeKey>,
    content: ObjectBytes,
    /// Bytes that were read from `content` and belong to later blocks.
    pending: Bytes,
    index: u64,
}

impl Encryptor {
    async fn advance(mut self) -> Result<Option<(Bytes, Encryptor)>> {
        let mut block: Vec<u8> = vec![];
        while block.len() < BLOCK_BYTES {
            if self.pending.is_empty() {
                let Some(part) = self.content.try_next().await? else { break };
                self.pending = part;
            }
            let length = self.pending.len().min(BLOCK_BYTES - block.len());
            block.extend_from_slice(&self.pending.split_to(length));
        }
        if block.is_empty() {
            return Ok(None);
        }
        blocking(move || {
            let sealed = self.cipher.seal_in_place_separate_tag(nonce(self.index), Aad::empty(), &mut block);
            let tag = sealed.map_err(|_| Error::internal("could not encrypt a block"))?;
            self.index += 1;
            let stored = [&(block.len() as u32).to_le_bytes()[..], &block[..], tag.as_ref()].concat();
            Ok(Some((Bytes::from(stored), self)))
        })
        .await
    }
}

/// A read of a range whose header has arrived.
pub(super) struct PendingRead {
    /// The key that the header names.
    pub(super) key: KeyId,
    header: BytesMut,
    input: Input,
    range: Range<u64>,
}

impl PendingRead {
    /// Starts to read a range of the content, which must not be empty. A whole object takes one request.
    pub(super) async fn start(store: RepositoryStore, name: String, range: Range<u64>) -> Result<PendingRead> {
        let skipped = range.start - range.start % BLOCK_BYTES as u64;
        let end = stored_size(range.end);
        let mut input = Input { store, name, parts: stream::empty().boxed(), end: 0, buffer: BytesMut::new() };
        if skipped == 0 {
            input.request(0..end).await?;
        }
        let header = input.take(HEADER_BYTES).await?;
        let id = header.strip_prefix(MAGIC).and_then(|rest| rest.first_chunk::<8>()).copied();
        let key = KeyId(u64::from_be_bytes(id.ok_or_else(|| input.damaged("it is not encrypted"))?));
        if skipped > 0 {
            input.request(stored_size(skipped)..end).await?;
        }
        Ok(PendingRead { key, header, input, range })
    }

    /// Returns the content of the range.
    pub(super) fn decrypt(self, key: &Key) -> Result<ObjectBytes> {
        let cipher = key.cipher(&self.header, &self.input.name)?;
        Ok(stream::try_unfold(Decryptor { cipher, input: self.input, range: self.range }, Decryptor::advance).boxed())
    }
}

struct Decryptor {
    cipher: Arc<LessSafeKey>,
    input: Input,
    /// The content that has yet to be returned.
    range: Range<u64>,
}

impl Decryptor {
    async fn advance(mut self) -> Result<Option<(Bytes, Decryptor)>> {
        if self.range.is_empty() {
            return Ok(None);
        }
        let index = self.range.start / BLOCK_BYTES as u64;
        let offset = index * BLOCK_BYTES as u64;
        let from = (self.range.start - offset) as usize;
        let to = (self.range.end - offset).min(BLOCK_BYTES as u64);
        let to = to as usize;
        let length = self.input.take(size_of::<u32>()).await?.get_u32_le() as usize;
        if !(to..=BLOCK_BYTES).contains(&length) {
            return Err(self.input.damaged("a block has the wrong length"));
        }
        let mut block = self.input.take(length + TAG_BYTES).await?;
        blocking(move || {
            if self.cipher.open_in_place(nonce(index), Aad::empty(), &mut block[..]).is_err() {
                return Err(self.input.damaged("it was altered, or has the content of another object"));
            }
            self.range.start = offset + to as u64;
            Ok(Some((block.freeze().slice(from..to), self)))
        })
        .await
    }
}

/// Consecutive stored bytes of an object.
struct Input {
    store: RepositoryStore,
    name: String,
    /// The response to the last request, and the end of its range.
    parts: ObjectBytes,
    end: u64,
    buffer: BytesMut,
}

impl Input {
    async fn request(&mut self, range: Range<u64>) -> Result<()> {
        self.end = range.end;
        match self.store.objects().read(&self.name, range).await {
            Ok(parts) => self.parts = parts,
            Err(error) if error.kind() == ErrorKind::NoRow => return Err(error),
            Err(error) => return Err(self.store.diagnose(&self.name, self.end, error).await),
        }
        Ok(())
    }

    /// Returns the next bytes. A range that ends within a block takes another request, because only the block itself
    /// tells how long it is.
    async fn take(&mut self, length: usize) -> Result<BytesMut> {
        while self.buffer.len() < length {
            match self.parts.try_next().await {
                Ok(Some(part)) => self.buffer.extend_from_slice(&part),
                Ok(None) => {
                    let rest = self.end..self.end + (length - self.buffer.len()) as u64;
                    self.request(rest).await?;
                }
                Err(error) => return Err(self.store.diagnose(&self.name, self.end, error).await),
            }
        }
        Ok(self.buffer.split_to(length))
    }

    fn damaged(&self, reason: &str) -> Error {
        self.store.damaged(&self.name, reason)
    }
}
