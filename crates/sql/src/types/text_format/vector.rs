//! The text format of `int2vector` and `oidvector`: the elements with spaces between them.

use crate::catalog::TypeId;
use crate::types::float::is_space;
use crate::types::{Array, Datum, Settings, Type};
use atoll_model::Result;

pub(super) fn parse(text: &str, element_type: TypeId, settings: &Settings) -> Result<Array> {
    let ty = Type::from(element_type);
    let elements = text.split(is_space).filter(|word| !word.is_empty()).map(|word| Datum::parse(word, &ty, settings));
    Ok(Array::vector(element_type, Datum::collect_within_limit(elements)?))
}

pub(super) fn write(vector: &Array, settings: &Settings, out: &mut String) {
    for (index, element) in vector.elements().iter().enumerate() {
        if index > 0 {
            out.push(' ');
        }
        element.write_text(settings, out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vectors_keep_their_format_until_they_are_converted() -> Result<()> {
        let settings = Settings::default();
        let ty = Type::from(TypeId::INT2VECTOR);
        let vector = Datum::parse(" 3  1 ", &ty, &settings)?;
        assert_eq!(vector.to_text(&settings), "3 1");
        let mut bytes = Vec::new();
        vector.encode(&mut bytes);
        assert_eq!(Datum::decode(&bytes, &ty, &settings)?, vector);
        let array = vector.get::<&Array>()?.map(TypeId::INT2, |element| Ok(element.clone()))?;
        assert_eq!(Datum::from(array).to_text(&settings), "[0:1]={3,1}");
        Ok(())
    }
}
