//! The inner product of two scaled vectors, which is most of the work of a build or a search.
//!
//! The result cannot overflow, but checks for that would keep the compiler from using SIMD instructions.

/// Multiplies the elements that both slices have, and adds the products.
pub(super) fn product(a: &[i16], b: &[i16]) -> i32 {
    #[cfg(target_arch = "x86_64")]
    if let Some(product) = avx2::product(a, b) {
        return product;
    }
    portable_product(a, b)
}

fn portable_product(a: &[i16], b: &[i16]) -> i32 {
    a.iter().zip(b).fold(0_i32, |sum, (x, y)| sum.wrapping_add(i32::from(*x).wrapping_mul(i32::from(*y))))
}

#[cfg(target_arch = "x86_64")]
#[expect(unsafe_code, reason = "Rust has no safe way to choose instructions at run time")]
mod avx2 {
    use std::arch::x86_64::{
        __m256i, _mm256_add_epi32, _mm256_extract_epi32, _mm256_hadd_epi32, _mm256_loadu_si256, _mm256_madd_epi16,
        _mm256_setzero_si256,
    };

    /// The number of elements in a register.
    const LANES: usize = 16;

    /// Returns `None` if the processor lacks AVX2, or the lengths differ.
    pub(super) fn product(a: &[i16], b: &[i16]) -> Option<i32> {
        if a.len() != b.len() || !std::arch::is_x86_feature_detected!("avx2") {
            return None;
        }
        // SAFETY: the function requires only AVX2, which has just been detected.
        Some(unsafe { multiply_and_add(a, b) })
    }

    #[target_feature(enable = "avx2")]
    fn multiply_and_add(a: &[i16], b: &[i16]) -> i32 {
        let (a, a_rest) = a.as_chunks::<LANES>();
        let (b, b_rest) = b.as_chunks::<LANES>();
        let mut sums = _mm256_setzero_si256();
        for (a, b) in a.iter().zip(b) {
            sums = _mm256_add_epi32(sums, _mm256_madd_epi16(load(a), load(b)));
        }
        let pairs = _mm256_hadd_epi32(sums, sums);
        let halves = _mm256_hadd_epi32(pairs, pairs);
        let sum = _mm256_extract_epi32::<0>(halves).wrapping_add(_mm256_extract_epi32::<4>(halves));
        sum.wrapping_add(super::portable_product(a_rest, b_rest))
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn load(elements: &[i16; LANES]) -> __m256i {
        // SAFETY: the array has the 32 bytes that the instruction reads, and it needs no alignment.
        unsafe { _mm256_loadu_si256(elements.as_ptr().cast()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_product_is_the_same_with_any_instructions() {
        for length in 0..70_i16 {
            let a: Vec<i16> = (0..length).map(|position| 900 - 31 * position).collect();
            let b: Vec<i16> = (0..length).map(|position| position * position - 700).collect();
            assert_eq!(product(&a, &b), portable_product(&a, &b), "{length}");
        }
    }
}
