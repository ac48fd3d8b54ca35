//! Pins the collator's code and data. Indexes store these keys, so a change needs a new `SORT_KEY_VERSION`.

use super::ascii::{AsciiWeights, LANGUAGES};
use super::{collator, sort_key};
use atoll_model::{Result, SORT_KEY_VERSION};

#[test]
fn keys_are_as_recorded() -> Result<()> {
    assert_eq!(SORT_KEY_VERSION, 1);
    for (locale, text, recorded) in [
        ("en-US", "", "0101"),
        ("en-US", "Zebra 12", "5d332d4d2b041416010c01dc0b"),
        ("en-US", "a\u{308}pfel", "2b4935334101459608010a"),
        ("en-US", "äpfel", "2b4935334101459608010a"),
        ("en-US-u-ka-shifted-kv-symbol", "a-z $", "2b5d0daf01070107"),
        ("de@collation=phonebook", "Müßig", "4353334f4f3b37014446700701dcdcc5e0d306"),
        ("sv", "Ångström", "5e7f0245374f514d5e7f0443010c01c60b"),
        ("cs", "chřest", "3a024e02334f5101090109"),
        ("tr", "Iİıi", "3a213b3a213b010801c6c606"),
        ("fr-CA", "côté", "2f4751330188448e06010a"),
        ("ru", "Ёлка", "28286254060145960701db08"),
        ("zh", "北京", "4da5686601060106"),
        ("ja", "カーど", "5f12062e0143ae01050206"),
        ("ko", "한글", "282a67b9068bc1010a010a"),
        ("th", "เกา", "28067a6801070107"),
        (
            "und",
            "\u{fdfa}😀",
            "6794c6ee0304671ac6c6d8030467a8c6f0d8030467e088c6ca030d4c5c011701f3f0f1e0f1f0f0f3e0f3f0f3f3e0f1f3f0f305",
        ),
        ("und-u-kn", "v10", "55100c01060106"),
        ("und-u-ks-level2", "Éa", "332b01458805"),
        ("und-u-ks-level1", "Éa-1", "332b050e14"),
        ("und-u-ks-level1-kc", "Éa-1", "332b050e1401f3"),
        ("und-u-ks-level2-ka-shifted", "Éa-1", "332b1401458806"),
        ("und-u-ks-identic", "Éa", "332b0145880501dc06010176d4ba2e0b"),
    ] {
        let digits: Vec<String> = sort_key(locale, text)?.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(digits.concat(), recorded, "{text} in {locale}");
    }
    Ok(())
}

#[test]
fn keys_of_single_characters_have_the_recorded_checksums() -> Result<()> {
    for (locale, recorded) in [
        ("und", 0xd4ac_f476_a0d5_d4f9),
        ("en-US-u-ka-shifted-kv-symbol", 0xffad_911f_d87e_2b70),
        ("und-u-ks-level1", 0xe71f_f0a2_f434_05f1),
        ("und-u-ks-level2", 0x37a7_2cc6_cea5_e701),
        ("zh", 0xe272_1495_68a5_596a),
    ] {
        let mut checksum = 0_u64;
        for character in (1..0x2_0000).step_by(7).filter_map(char::from_u32) {
            for byte in sort_key(locale, &character.to_string())? {
                checksum = checksum.wrapping_mul(257).wrapping_add(u64::from(byte));
            }
        }
        assert_eq!(checksum, recorded, "{locale}");
    }
    Ok(())
}

#[test]
fn ascii_keys_are_those_of_the_collator() -> Result<()> {
    let printable = || ' '..='~';
    let mut texts: Vec<String> = printable().flat_map(|a| printable().map(move |b| format!("{a}{b}"))).collect();
    for length in 0..200 {
        let run = "a".repeat(length);
        texts.push(format!("{run}B{run}\tCD\n"));
        texts.push(run);
    }
    for name in LANGUAGES.into_iter().chain(["en-US", "fr-CA"]) {
        let (locale, collator) = collator(name)?;
        let weights = AsciiWeights::new(&locale, &collator).expect("the language is listed");
        for text in &texts {
            let mut expected = Vec::<u8>::new();
            let Ok(()) = collator.write_sort_key_to(text, &mut expected);
            let mut key = Vec::new();
            assert!(weights.write_sort_key(text, &mut key), "{text:?} in {name}");
            assert_eq!(key, expected, "{text:?} in {name}");
        }
    }
    for name in ["cs", "da", "en-u-kn", "en-US-POSIX", "es@collation=traditional"] {
        let (locale, collator) = collator(name)?;
        assert!(AsciiWeights::new(&locale, &collator).is_none(), "{name}");
    }
    Ok(())
}
