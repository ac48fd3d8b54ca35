//! `crypt` and `gen_salt` of the extension `pgcrypto`, with the algorithms bcrypt and MD5-crypt.
//!
//! Invariant: a hash starts with its salt, so hashing a password with its own hash as the salt returns that hash.

use crate::functions::Environment;
use crate::functions::registry::{Registry, scalar_functions};
use atoll_model::{Error, Result};
use base64::Engine;
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD};
use blowfish::Blowfish;
use md5::{Digest, Md5};
use std::ops::RangeInclusive;

const BCRYPT_BASE64: GeneralPurpose =
    GeneralPurpose::new(&base64::alphabet::BCRYPT, NO_PAD.with_decode_allow_trailing_bits(true));
const CRYPT_DIGITS: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
/// The binary logarithm of the number of rounds of bcrypt.
const COSTS: RangeInclusive<i32> = 4..=31;
const DEFAULT_COST: i32 = 6;
const MD5_ROUNDS: i32 = 1000;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "pg_gen_salt" | "pg_gen_salt_rounds" (algorithm: &str, rounds: Option<i32>) =>
            new_salt(algorithm, rounds.filter(|rounds| *rounds != 0), call.environment)?;
        "pg_crypt" (password: &str, salt: &str) => match (salt.strip_prefix("$2a$"), salt.strip_prefix("$1$")) {
            (Some(setting), _) => bcrypt(password.as_bytes(), setting, call.environment)?,
            (_, Some(setting)) => md5_crypt(password.as_bytes(), setting, call.environment)?,
            _ => return Err(unsupported()),
        };
    }
}

fn unsupported() -> Error {
    Error::unsupported("only the crypt algorithms bf and md5 are supported")
}

fn crypt_digit(bits: u32) -> char {
    CRYPT_DIGITS[bits as usize % 64].into()
}

fn new_salt(algorithm: &str, rounds: Option<i32>, environment: &dyn Environment) -> Result<String> {
    let mut random = [0_u8; 16];
    let cost = rounds.unwrap_or(DEFAULT_COST);
    environment.secure_random(&mut random);
    match algorithm.to_ascii_lowercase().as_str() {
        "bf" if COSTS.contains(&cost) => Ok(format!("$2a${cost:02}${}", BCRYPT_BASE64.encode(random))),
        "bf" => Err(Error::invalid_value("gen_salt: Incorrect number of rounds")),
        "md5" => Ok("$1$".chars().chain(random[..8].iter().map(|byte| crypt_digit((*byte).into()))).collect()),
        "des" | "xdes" => Err(unsupported()),
        _ => Err(Error::invalid_value("gen_salt: Unknown salt algorithm")),
    }
}

/// Provos and Mazières, "A Future-Adaptable Password Scheme". `setting` has the cost, `$` and the salt.
fn bcrypt(password: &[u8], setting: &str, environment: &dyn Environment) -> Result<String> {
    let parsed = setting.split_once('$').filter(|(cost, _)| cost.len() == 2).and_then(|(cost, rest)| {
        cost.parse::<i32>().ok().filter(|cost| COSTS.contains(cost)).zip(BCRYPT_BASE64.decode(rest.get(..22)?).ok())
    });
    let (cost, salt) = parsed.ok_or_else(|| Error::invalid_value("invalid salt"))?;
    let key = [password, &[0][..]].concat();
    let mut cipher = Blowfish::bc_init_state();
    cipher.salted_expand_key(&salt, &key);
    for _ in 0..1_u32 << cost {
        environment.check_interrupt()?;
        cipher.bc_expand_key(&key);
        cipher.bc_expand_key(&salt);
    }
    let blocks = [[*b"Orph", *b"eanB"], [*b"ehol", *b"derS"], [*b"cryD", *b"oubt"]];
    let encrypt = |block: [[u8; 4]; 2]| (0..64).fold(block.map(u32::from_be_bytes), |it, _| cipher.bc_encrypt(it));
    let hash: Vec<u8> = blocks.into_iter().flat_map(encrypt).flat_map(u32::to_be_bytes).collect();
    Ok(format!("$2a${cost:02}${}{}", BCRYPT_BASE64.encode(&salt), BCRYPT_BASE64.encode(&hash[..23])))
}

/// The MD5 scheme of FreeBSD's `crypt`. `setting` starts with the salt.
fn md5_crypt(password: &[u8], setting: &str, environment: &dyn Environment) -> Result<String> {
    let md5 = |parts: &[&[u8]]| Md5::digest(parts.concat()).to_vec();
    let name = setting.split('$').next().and_then(|salt| salt.get(..salt.len().min(8)));
    let name = name.ok_or_else(|| Error::invalid_value("invalid salt"))?;
    let salt = name.as_bytes();
    let length = password.len();
    let mut padding: Vec<u8> = md5(&[password, salt, password]).into_iter().cycle().take(length).collect();
    let bits = 0..usize::BITS - length.leading_zeros();
    padding.extend(bits.map(|bit| if (length >> bit) & 1 == 1 { 0 } else { password[0] }));
    let mut hash = md5(&[password, b"$1$", salt, &padding]);
    for round in 0..MD5_ROUNDS {
        environment.check_interrupt()?;
        let (first, last) = if round % 2 == 1 { (password, &hash[..]) } else { (&hash[..], password) };
        hash =
            md5(&[first, if round % 3 == 0 { &[] } else { salt }, if round % 7 == 0 { &[] } else { password }, last]);
    }
    let mut out = format!("$1${name}$");
    for group in [0_usize, 6, 12, 1, 7, 13, 2, 8, 14, 3, 9, 15, 4, 10, 5, 11].chunks(3) {
        let bits = group.iter().fold(0_u32, |bits, index| (bits << 8) | u32::from(hash[*index]));
        out.extend((0..=group.len()).map(|digit| crypt_digit(bits >> (6 * digit))));
    }
    Ok(out)
}
