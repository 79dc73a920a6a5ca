//! Computes a batch's CRC-32C for a new header without reading its records again.

use tidelog_protocol::batch::validation::crc;
use tidelog_types::BATCH_HEADER_LEN;

/// The polynomial of CRC-32C. As in a CRC, the highest bit is the coefficient of x^0.
const POLYNOMIAL: u32 = 0x82F6_3B78;
const ONE: u32 = 1 << 31;
const X_TO_THE_8: u32 = ONE >> 8;

/// What a batch's records contribute to its CRC, whatever its header is.
///
/// Modulo the polynomial, `crc(header, records) = crc(header) * x^(8 * length) + crc(records)`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RecordsCrc {
    /// `x^(8 * length)`.
    factor: u32,
    crc: u32,
}

impl RecordsCrc {
    pub fn new(records: &[u8]) -> RecordsCrc {
        let (mut factor, mut square) = (ONE, X_TO_THE_8);
        for bit in 0..usize::BITS - records.len().leading_zeros() {
            if (records.len() >> bit) & 1 == 1 {
                factor = multiply(factor, square);
            }
            square = multiply(square, square);
        }
        let header = [0; BATCH_HEADER_LEN];
        RecordsCrc { factor, crc: crc(&header, records) ^ multiply(crc(&header, &[]), factor) }
    }

    /// Returns the CRC of the batch that has this header.
    pub fn with_header(self, header: &[u8; BATCH_HEADER_LEN]) -> u32 {
        multiply(crc(header, &[]), self.factor) ^ self.crc
    }
}

/// Multiplies two polynomials modulo [`POLYNOMIAL`], without branches.
fn multiply(one: u32, mut other: u32) -> u32 {
    let mut product = 0;
    for bit in (0..32).rev() {
        product ^= other & ((one >> bit) & 1).wrapping_neg();
        other = (other >> 1) ^ (POLYNOMIAL & (other & 1).wrapping_neg());
    }
    product
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_crc_equals_that_of_the_whole_batch() {
        for length in [0, 1, 7, 1024, 16_999] {
            let records: Vec<u8> = (0..length).map(|index| (index % 251) as u8).collect();
            for header in [[0x5A; BATCH_HEADER_LEN], std::array::from_fn(|index| index as u8)] {
                let computed = RecordsCrc::new(&records).with_header(&header);
                assert_eq!(computed, crc(&header, &records), "{length} bytes");
            }
        }
    }
}
