//! Tests of the PL/pgSQL parser.

use super::header::{Header, Returns};
use super::{Condition, Program};
use atoll_model::{ErrorKind, Result};

const PROGRAM: &str = "# variable_conflict use_column << top >> DECLARE a int [ ] NOT NULL := '{}' ; r t % ROWTYPE ; \
    b ALIAS FOR $1 ; c NO SCROLL CURSOR ( k int ) FOR SELECT k ; u refcursor ; BEGIN a [ 1 ] := 2 ; top . r . x = 'é' ; \
    IF b THEN NULL ; ELSIF n > 1 THEN RETURN NEXT 1 ; ELSE RETURN QUERY EXECUTE 'x' USING 1 , 2 ; END IF ; \
    CASE n WHEN 1 , 2 THEN PERFORM 1 ; END CASE ; FOR i IN REVERSE 9 .. 1 BY 2 LOOP EXIT top WHEN i = 3 ; END LOOP ; \
    FOR x IN c ( k := 1 ) LOOP CONTINUE ; END LOOP ; FOREACH n SLICE 1 IN ARRAY a LOOP COMMIT AND CHAIN ; END LOOP ; \
    OPEN u FOR SELECT 1 ; FETCH RELATIVE 2 FROM u INTO r ; MOVE BACKWARD ALL IN u ; CLOSE u ; \
    INSERT INTO t VALUES ( 1 ) RETURNING * INTO STRICT r ; EXECUTE 'x' USING 1 INTO n ; ASSERT b , 'm' ; \
    EXCEPTION WHEN SQLSTATE '22012' OR others THEN GET STACKED DIAGNOSTICS n = message_text ; \
    RAISE NOTICE '% %%' , sqlerrm USING hint = 'h' ; END top ;";

fn parse(text: &str) -> Result<Program> {
    let header =
        Header { name: "f", variables: &["n".into()], parameters: 1, returns: Returns::Value, returns_set: true };
    super::parse(text, &header)
}

#[test]
fn mutated_programs_parse_or_fail_cleanly() -> Result<()> {
    parse(PROGRAM)?;
    let words: Vec<&str> = PROGRAM.split(' ').collect();
    let mut seed = 1_u64;
    let mut below = |bound: usize| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (seed >> 33) as usize % bound
    };
    for _ in 0..2000 {
        let mut mutated = words.clone();
        let index = below(words.len());
        let word = words[below(words.len())];
        match below(4) {
            0 => mutated.truncate(index),
            1 => mutated.insert(index, word),
            2 => mutated[index] = ["", "'", "\"", "$$"][below(4)],
            _ => mutated[index] = word,
        }
        let text = mutated.join(" ");
        assert!(!parse(&text).is_err_and(|error| error.kind() == ErrorKind::Internal), "{text}");
    }
    Ok(())
}

#[test]
fn nesting_is_bounded() {
    let nested = |depth| parse(&("BEGIN ".repeat(depth) + &"END; ".repeat(depth))).map(drop).map_err(|e| e.kind());
    assert_eq!(nested(200), Ok(()));
    assert_eq!(nested(10_000), Err(ErrorKind::StatementTooComplex));
}

#[test]
fn a_class_covers_its_conditions() {
    assert!(Condition::Sqlstate("23000".into()).matches("23505"));
    assert!(!Condition::Sqlstate("23503".into()).matches("23505"));
    assert!(!Condition::Others.matches("57014"));
}
