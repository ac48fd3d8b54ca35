//! Tests of encrypted repositories, with a store in memory and key files on disk.

use super::blocks::{BLOCK_BYTES, BLOCK_OVERHEAD, HEADER_BYTES};
use crate::keys::KeyFile;
use crate::testing::MemoryStore;
use crate::tests::{back_up, verify_all};
use crate::{Claims, RepositoryStore, apply_retention};
use atoll_model::{
    Catalog, CatalogCommand, ClusterId, Error, ErrorKind, OptionChange, Repository, RepositoryChange, Result,
};
use atoll_ports::objects::ObjectEntry;
use bytes::Bytes;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tempfile::NamedTempFile;

/// A location and a node's key file.
struct Vault {
    memory: Arc<MemoryStore>,
    file: NamedTempFile,
}

impl Vault {
    fn new() -> Self {
        Vault { memory: Arc::default(), file: NamedTempFile::new().expect("should create a file") }
    }

    fn write_file(&self, text: &str) {
        std::fs::write(self.file.path(), text).expect("should write the key file");
    }

    /// Opens the location with keys that each consist of one repeated byte.
    async fn open(&self, keys: &[u8]) -> Result<RepositoryStore> {
        let lines: Vec<String> = keys.iter().map(|key| format!("{key:02x}").repeat(32)).collect();
        self.write_file(&lines.join("\n"));
        RepositoryStore::open(&repository("on")?, self.memory.clone(), Some(self.file.path())).await
    }

    async fn open_unencrypted(&self) -> Result<RepositoryStore> {
        RepositoryStore::open(&repository("off")?, self.memory.clone(), Some(self.file.path())).await
    }

    fn objects(&self) -> BTreeMap<String, Vec<u8>> {
        self.memory.objects.lock().clone()
    }

    fn replace(&self, name: &str, bytes: Vec<u8>) {
        self.memory.objects.lock().insert(name.to_owned(), bytes);
    }
}

fn repository(encrypted: &str) -> Result<Repository> {
    Repository::at("/vault", BTreeMap::from([("encrypted".to_owned(), encrypted.to_owned())]))
}

fn failure<T>(result: Result<T>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}

fn content(length: usize) -> Vec<u8> {
    (0..length).map(|position| (position % 251) as u8).collect()
}

async fn read(store: &RepositoryStore, name: &str, range: Range<usize>) -> Result<Vec<u8>> {
    let parts = store.objects().read(name, range.start as u64..range.end as u64).await?;
    Ok(parts.try_collect::<Vec<Bytes>>().await?.concat())
}

#[tokio::test]
async fn objects_keep_their_sizes_and_ranges() -> Result<()> {
    let vault = Vault::new();
    let store = vault.open(&[1]).await?;
    let positions = [0, 1, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 1, 2 * BLOCK_BYTES, 2 * BLOCK_BYTES + 9];
    for length in positions {
        let bytes = content(length);
        let parts: Vec<Result<Bytes>> = bytes.chunks(50_000).map(|part| Ok(Bytes::copy_from_slice(part))).collect();
        store.objects().write("x", stream::iter(parts).boxed()).await?;
        let listed: Vec<ObjectEntry> = store.list("x").try_collect().await?;
        assert_eq!(listed, [ObjectEntry { name: "x".to_owned(), bytes: length as u64, written_at: 0 }]);
        for end in positions.into_iter().filter(|end| *end <= length) {
            for start in positions.into_iter().filter(|start| *start <= end) {
                assert!(read(&store, "x", start..end).await? == bytes[start..end], "{start}..{end} of {length}");
            }
        }
        assert!(read(&store, "x", 0..length + 1).await.is_err());
    }
    store.remove("x").await?;
    let parts = [Ok(Bytes::from(content(BLOCK_BYTES))), Err(Error::internal("the source has failed"))];
    assert!(store.objects().write("x", stream::iter(parts).boxed()).await.is_err());
    assert_eq!(failure(read(&store, "x", 0..1).await), Some(ErrorKind::NoRow));
    Ok(())
}

/// The expected values come from another implementation of HMAC and AES-GCM.
#[tokio::test]
async fn the_format_does_not_change() -> Result<()> {
    let vault = Vault::new();
    let block = "0b0000003bcbf2f0cb2fc830e7eec6a7e4f319f135a6e7273acff18303a54c";
    let mut object = b"ATOLLENC".to_vec();
    object.extend(0xa2bf_bba4_da95_9fb5_u64.to_be_bytes());
    object.extend(0..32_u8);
    object.extend((0..block.len()).step_by(2).map(|i| u8::from_str_radix(&block[i..i + 2], 16).expect("two digits")));
    vault.replace("encrypted/x", object);
    let store = vault.open(&[1]).await?;
    assert_eq!(read(&store, "x", 0..11).await?, b"stored rows");
    assert_eq!(store.fingerprint("abc"), "1d7447175c9d2aaa4ffb449268abe44660c9a18cc651f37424f0ac7e6939e0cd");

    store.write("x", b"stored rows".to_vec()).await?;
    let first = vault.objects();
    assert!(first.contains_key("encrypted/keys/1_a2bfbba4da959fb5"));
    store.write("x", b"stored rows".to_vec()).await?;
    assert_ne!(vault.objects()["encrypted/x"][HEADER_BYTES..], first["encrypted/x"][HEADER_BYTES..]);
    Ok(())
}

#[tokio::test]
async fn altered_truncated_reordered_and_swapped_objects_are_damaged() -> Result<()> {
    let vault = Vault::new();
    let length = 2 * BLOCK_BYTES + 5;
    let block = BLOCK_BYTES + BLOCK_OVERHEAD;
    let store = vault.open(&[1]).await?;
    store.write("x", content(length)).await?;
    let earlier = vault.objects()["encrypted/x"].clone();
    store.write("x", content(length)).await?;
    store.write("y", content(length)).await?;
    let objects = vault.objects();
    let intact = &objects["encrypted/x"];
    let second = HEADER_BYTES + block;
    let third = HEADER_BYTES + 2 * block;
    let mut variants = vec![
        objects["encrypted/y"].clone(),
        content(intact.len()),
        [&intact[..HEADER_BYTES], &intact[second..third], &intact[HEADER_BYTES..second], &intact[third..]].concat(),
        [&intact[..second], &earlier[second..]].concat(),
    ];
    for position in (0..HEADER_BYTES + 8).chain(second - 17..second + 5).chain(third..intact.len()) {
        let mut flipped = intact.clone();
        flipped[position] ^= 1 << (position % 8);
        variants.extend([flipped, intact[..position].to_vec()]);
    }
    for (number, variant) in variants.into_iter().enumerate() {
        vault.replace("encrypted/x", variant);
        assert_eq!(failure(read(&store, "x", 0..length).await), Some(ErrorKind::DataCorrupted), "variant {number}");
    }
    Ok(())
}

#[tokio::test]
async fn verification_finds_damage_in_each_object() -> Result<()> {
    let vault = Vault::new();
    let store = vault.open(&[1]).await?;
    back_up(&store, (1, 0), 0..1).await?;
    let mut objects = vault.objects();
    objects.retain(|_, bytes| bytes.starts_with(b"ATOLLENC"));
    assert_eq!(objects.len(), 3);
    for (name, bytes) in &objects {
        let mut variants: Vec<Vec<u8>> = objects.values().filter(|other| *other != bytes).cloned().collect();
        variants.extend([0, HEADER_BYTES, HEADER_BYTES + 30, bytes.len() - 1].map(|end| bytes[..end].to_vec()));
        for variant in variants {
            vault.replace(name, variant);
            assert_eq!(failure(verify_all(&store).await), Some(ErrorKind::DataCorrupted), "{name}");
        }
        vault.replace(name, bytes.clone());
    }
    assert_eq!(verify_all(&store).await?, 1);
    Ok(())
}

#[tokio::test]
async fn backups_are_incremental_and_names_have_no_checksums() -> Result<()> {
    let vault = Vault::new();
    let store = vault.open(&[1]).await?;
    let store = Claims::read(&store, ClusterId(1)).await?.acquire(false).await?.guard(&store);
    back_up(&store, (1, 0), 0..3).await?;
    let backup = back_up(&store, (1, 10), 0..3).await?;
    assert!(backup.bytes > 0 && backup.written_bytes == 0);
    let manifest = store.manifest(&backup).await?;
    for object in manifest.tables.values().flatten().map(|chunk| &chunk.object).chain([&backup.manifest]) {
        assert!(vault.objects().keys().all(|name| !name.contains(&object.sha256)), "{}", object.name);
    }
    Ok(())
}

#[tokio::test]
async fn an_earlier_key_is_needed_until_its_backups_expire() -> Result<()> {
    let vault = Vault::new();
    let reader = vault.open(&[1]).await?;
    let claim = Claims::read(&reader, ClusterId(1)).await?.acquire(false).await?;
    back_up(&reader, (1, 0), 0..3).await?;
    assert_eq!(failure(vault.open(&[2]).await), Some(ErrorKind::ConfigurationFile));

    let store = vault.open(&[2, 1]).await?;
    let second = back_up(&store, (1, 10), 0..3).await?;
    assert_eq!(second.written_bytes, second.bytes);
    assert_eq!(verify_all(&reader).await?, 2);

    let before = vault.objects();
    let outdated = vault.open(&[1]).await?;
    assert_eq!(failure(back_up(&outdated, (1, 20), 0..3).await), Some(ErrorKind::ConfigurationFile));
    assert_eq!(vault.objects(), before);

    let renewed = claim.guard(&vault.open(&[2]).await?);
    assert_eq!(failure(verify_all(&renewed).await), Some(ErrorKind::ConfigurationFile));
    assert_eq!(apply_retention(&store, &second, Duration::ZERO, Duration::ZERO).await?, 1);
    back_up(&renewed, (1, 30), 0..3).await?;
    assert_eq!(verify_all(&renewed).await?, 2);
    Ok(())
}

#[tokio::test]
async fn retention_without_an_earlier_key_keeps_what_its_backups_need() -> Result<()> {
    let vault = Vault::new();
    back_up(&vault.open(&[1]).await?, (1, 0), 0..3).await?;
    back_up(&vault.open(&[2, 1]).await?, (1, 10), 0..4).await?;
    let store = vault.open(&[2]).await?;
    Claims::read(&store, ClusterId(1)).await?.check_writer()?;
    assert!(Claims::read(&store, ClusterId(2)).await?.check_writer().is_err());
    let newest = back_up(&store, (1, 20), 0..5).await?;
    assert_eq!(apply_retention(&store, &newest, Duration::ZERO, Duration::ZERO).await?, 1);
    assert_eq!(verify_all(&vault.open(&[2, 1]).await?).await?, 2);
    Ok(())
}

#[tokio::test]
async fn a_location_is_never_partly_encrypted() -> Result<()> {
    let encrypted = Vault::new();
    let plain = Vault::new();
    back_up(&encrypted.open(&[1]).await?, (1, 0), 0..1).await?;
    back_up(&plain.open_unencrypted().await?, (1, 0), 0..1).await?;
    assert_eq!(failure(encrypted.open_unencrypted().await), Some(ErrorKind::NotInPrerequisiteState));
    assert_eq!(failure(plain.open(&[1]).await), Some(ErrorKind::NotInPrerequisiteState));
    let without_file = RepositoryStore::open(&repository("on")?, Arc::new(MemoryStore::default()), None).await;
    assert_eq!(failure(without_file), Some(ErrorKind::ConfigurationFile));

    // This is how a release without encryption reads the location.
    let earlier = RepositoryStore::new("vault", encrypted.memory.clone());
    assert_eq!(failure(earlier.find(None).await), Some(ErrorKind::NotSupported));
    Ok(())
}

#[tokio::test]
async fn invalid_key_files_are_rejected_without_showing_them() -> Result<()> {
    let vault = Vault::new();
    let key = "aB".repeat(32);
    vault.write_file(&format!("# Since May\r\n\r\n {key}\r\n"));
    KeyFile::read(vault.file.path()).await?;
    for text in ["# None".to_owned(), format!("{key}0"), format!("{key}\n+{}", &key[1..]), "\n".repeat(70_000) + &key] {
        vault.write_file(&text);
        let error = KeyFile::read(vault.file.path()).await.map(drop).expect_err("the file is invalid");
        assert!(error.kind() == ErrorKind::ConfigurationFile && !format!("{error:?}").contains("aBaBaB"), "{error:?}");
    }
    Ok(())
}

#[test]
fn the_option_needs_the_new_catalog_format_and_cannot_change() -> Result<()> {
    let add = |name: &str, value: &str| OptionChange::Add(name.to_owned(), value.to_owned());
    let options = vec![add("url", "/vault"), add("encrypted", "on")];
    let create = RepositoryChange::Create { name: "r".to_owned(), options };
    let catalog = Catalog::initial().apply(&CatalogCommand::Repository(create))?;
    assert_eq!(catalog.written_format(), 11);
    for change in [add("encrypted", "off"), add("encrypted", "yes please"), OptionChange::Drop("encrypted".to_owned())]
    {
        let alter = RepositoryChange::Alter { name: "r".to_owned(), changes: vec![change] };
        assert_eq!(failure(catalog.apply(&CatalogCommand::Repository(alter))), Some(ErrorKind::InvalidParameterValue));
    }
    Ok(())
}
