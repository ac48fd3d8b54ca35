//! Mutation tests of the text and binary formats.

use super::*;
use crate::types::Settings;
use atoll_model::ErrorKind;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

/// Values as PostgreSQL prints them.
const SAMPLES: [(TypeId, &str); 26] = [
    (TypeId::CUBE, "(1.5, -2e-30, Infinity)"),
    (TypeId::CUBE, "(3, NaN),(1, 2)"),
    (TypeId::TID, "(4294967295,7)"),
    (TypeId::MACADDR, "08:00:2b:01:02:03"),
    (TypeId::MACADDR8, "08:00:2b:01:02:03:04:05"),
    (TypeId::MONEY, "-$92,233,720,368,547,758.08"),
    (TypeId::LSEG, "[(1,2),(3,4)]"),
    (TypeId::LINE, "{1,2,3}"),
    (TypeId::BOX, "(3,4),(1,2)"),
    (TypeId::PATH, "[(1,2),(3,4)]"),
    (TypeId::POLYGON, "((1,2),(3,4))"),
    (TypeId::CIRCLE, "<(1,2),3>"),
    (TypeId::POINT, "(1.5,-2e-30)"),
    (TypeId::HSTORE, r#""b"=>NULL, "a\""=>"é\\""#),
    (TypeId::LTREE, "Top.é_1.x"),
    (TypeId::LQUERY, "a%@*|b{2,}.*.!c.*{1,3}"),
    (TypeId::LTXTQUERY, "a* & !( b | c@ ) & ( d | e )"),
    (TypeId::TSVECTOR, r"'a':1A,7 'b''\\' 'é':16383C"),
    (TypeId::TSQUERY, "'a':*AB <2> ( 'b' <-> !'é' ) & !( 'c' | 'd' )"),
    (TypeId::REGCONFIG, "english"),
    (TypeId::PG_LSN, "16/B374D848"),
    (TypeId::PG_SNAPSHOT, "10:20:10,14"),
    (TypeId::TXID_SNAPSHOT, "5:5:"),
    (TypeId::VECTOR, "[1.5,-0,2e-30]"),
    (TypeId::HALFVEC, "[1.5,-0,65504]"),
    (TypeId::SPARSEVEC, "{1:-2,30:1.5}/500"),
];

fn encoded(value: &Datum) -> Vec<u8> {
    let mut bytes = Vec::new();
    value.encode(&mut bytes);
    bytes
}

#[test]
fn samples_print_as_they_are_written() -> Result<()> {
    for (ty, text) in SAMPLES {
        assert_eq!(Extended::parse(text, ty)?.to_text(&Settings::default()), text);
    }
    Ok(())
}

#[test]
fn deep_queries_do_not_overflow_the_stack() {
    for ty in [TypeId::TSQUERY, TypeId::LTXTQUERY] {
        assert!(
            Extended::parse(&format!("{}a", "!".repeat(20_000)), ty).is_ok_and(|value| !encoded(&value).is_empty())
        );
        let error = Extended::parse(&"(".repeat(100_000), ty).err();
        assert_eq!(error.map(|error| error.kind()), Some(ErrorKind::ProgramLimit));
    }
}

#[test]
fn sparse_vectors_have_the_order_of_dense_ones() -> Result<()> {
    let mut dense: Vec<Vec<f32>> = vec![vec![]];
    for _ in 0..3 {
        let longer =
            dense.iter().flat_map(|start| [-2.0, -1.0, 0.0, 1.0, 2.0].map(|last| [&start[..], &[last]].concat()));
        dense = longer.chain([vec![]]).collect();
    }
    dense.retain(|elements| !elements.is_empty());
    assert_eq!(dense.len(), 155);
    let sparse = |elements: &[f32]| SparseVector::from_dense(elements).map(|own| Extended::SparseVector(Arc::new(own)));
    for a in &dense {
        for b in &dense {
            assert_eq!(Some(sparse(a)?.compare(&sparse(b)?)), a.partial_cmp(b), "{a:?} {b:?}");
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(Config {
        cases: 2000, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default()
    })]

    #[test]
    fn mutated_input_is_rejected_or_reads_back(
        index in 0..SAMPLES.len(),
        position in 0..200_usize,
        inserted in "[-0-9aAé'\"\\\\(){}<>=,.:*!&|@ ]{0,3}",
        byte in any::<u8>(),
    ) {
        let (ty, text) = SAMPLES[index];
        let cut = position % text.len();
        let mutated: String =
            text.chars().take(cut).chain(inserted.chars()).chain(text.chars().skip(cut + 1)).collect();
        let mut bytes = encoded(&Extended::parse(text, ty).expect("valid sample"));
        let cut = position % bytes.len();
        bytes[cut] = byte;
        let results =
            [Extended::parse(&mutated, ty), Extended::decode(&bytes, ty), Extended::decode(&bytes[..cut], ty)];
        for value in results.into_iter().flatten() {
            prop_assert_eq!(Extended::parse(&value.to_text(&Settings::default()), ty).ok(), Some(value.clone()));
            prop_assert_eq!(Extended::decode(&encoded(&value), ty).ok(), Some(value));
        }
    }
}
