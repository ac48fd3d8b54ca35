//! The operator's key file, and the values that are derived from its keys.
//!
//! HMAC-SHA-256 derives three values from a key: its ID from `id`, the AES key of an object from `object` with its
//! header and name, and the name of a chunk or manifest from `name` with its checksum.
//!
//! Invariant: only HMACs of a key leave this module. No error repeats the content of the file.

use atoll_model::{Error, ErrorKind, Result};
use ring::aead::{AES_256_GCM, LessSafeKey, UnboundKey};
use ring::hmac;
use std::fmt;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::job::blocking;
use crate::manifest::hexadecimal;

const KEY_DIGITS: usize = 64;
const MAX_FILE_BYTES: usize = 64 << 10;

/// Identifies a key without revealing it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeyId(pub(crate) u64);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// One key of the operator.
pub(crate) struct Key {
    pub(crate) id: KeyId,
    secret: hmac::Key,
}

impl Key {
    fn parse(line: &str) -> Option<Key> {
        let digits = line.chars().map(|digit| digit.to_digit(16)).collect::<Option<Vec<u32>>>()?;
        if digits.len() != KEY_DIGITS {
            return None;
        }
        let bytes: Vec<u8> = digits.chunks(2).map(|pair| (pair[0] * 16 + pair[1]) as u8).collect();
        let secret = hmac::Key::new(hmac::HMAC_SHA256, &bytes);
        let tag = hmac::sign(&secret, b"id");
        Some(Key { id: KeyId(u64::from_be_bytes(*tag.as_ref().first_chunk::<8>()?)), secret })
    }

    /// Returns a substitute for a checksum, with which only a holder of the key can confirm a guess of the content.
    pub(crate) fn conceal(&self, checksum: &str) -> String {
        hexadecimal(hmac::sign(&self.secret, format!("name{checksum}").as_bytes()).as_ref())
    }

    /// Returns the cipher of the object with this header and name.
    pub(crate) fn cipher(&self, header: &[u8], name: &str) -> Result<Arc<LessSafeKey>> {
        let derived = hmac::sign(&self.secret, &["object".as_bytes(), header, name.as_bytes()].concat());
        let key = UnboundKey::new(&AES_256_GCM, derived.as_ref());
        Ok(Arc::new(LessSafeKey::new(key.map_err(|_| Error::internal("a derived key has the wrong length"))?)))
    }
}

/// The keys for encrypted repositories. The first one encrypts, and all of them decrypt.
pub struct KeyFile {
    pub(crate) path: PathBuf,
    /// Never empty.
    keys: Vec<Arc<Key>>,
}

impl KeyFile {
    /// Reads a file with one key on each line. Empty lines and lines that start with `#` are ignored.
    ///
    /// # Errors
    /// `ConfigurationFile` if the file is unreadable or invalid.
    pub async fn read(path: &Path) -> Result<KeyFile> {
        let path = path.to_owned();
        blocking(move || match read_keys(&path) {
            Ok(keys) => Ok(KeyFile { path, keys }),
            Err(reason) => {
                let message = format!("could not read backup key file \"{}\": {reason}", path.display());
                Err(Error::new(ErrorKind::ConfigurationFile, message)
                    .hint("The file needs one key on each line, such as the output of \"openssl rand -hex 32\"."))
            }
        })
        .await
    }

    pub(crate) fn current(&self) -> &Arc<Key> {
        &self.keys[0]
    }

    pub(crate) fn get(&self, id: KeyId) -> Option<Arc<Key>> {
        self.keys.iter().find(|key| key.id == id).cloned()
    }

    /// Returns the error for a key that a repository needs and that this file lacks.
    pub(crate) fn missing(&self, repository: &str, id: KeyId) -> Error {
        let path = self.path.display();
        let message = format!("repository \"{repository}\" needs key {id}, which is not in file \"{path}\"");
        let present: Vec<String> = self.keys.iter().map(|key| key.id.to_string()).collect();
        Error::new(ErrorKind::ConfigurationFile, message)
            .detail(format!("The keys in the file have these IDs: {}.", present.join(", ")))
            .hint("Use the same key file on all nodes, and keep earlier keys in it.")
    }
}

fn read_keys(path: &Path) -> Result<Vec<Arc<Key>>, String> {
    let mut text = String::new();
    let mut keys = vec![];
    let file = File::open(path).map_err(|error| error.to_string())?;
    if file.take(MAX_FILE_BYTES as u64 + 1).read_to_string(&mut text).map_err(|e| e.to_string())? > MAX_FILE_BYTES {
        return Err(format!("it is larger than {MAX_FILE_BYTES} bytes"));
    }
    for (index, line) in text.lines().map(str::trim).enumerate() {
        if !line.is_empty() && !line.starts_with('#') {
            let invalid = || format!("line {} does not consist of {KEY_DIGITS} hexadecimal digits", index + 1);
            keys.push(Arc::new(Key::parse(line).ok_or_else(invalid)?));
        }
    }
    if keys.is_empty() { Err("it has no key".to_owned()) } else { Ok(keys) }
}
