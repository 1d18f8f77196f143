//! The checksum of RDB files and `DUMP` payloads: CRC-64/Jones, reflected, with initial value 0.

use crc::{CRC_64_REDIS, Crc, Table};

static CRC: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);

/// Extends the checksum `before` with `bytes`. Pass 0 to start a new checksum.
pub fn checksum(before: u64, bytes: &[u8]) -> u64 {
    // The crate reflects the initial value, but `before` is reflected already.
    let mut digest = CRC.digest_with_initial(before.reverse_bits());
    digest.update(bytes);
    digest.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_matches_redis_and_is_incremental() {
        let text = b"123456789";
        assert_eq!(checksum(0, text), 0xe9c6_d914_c4b8_d9ca);
        let long: Vec<u8> = (0..100).collect();
        for cut in 0..long.len() {
            assert_eq!(checksum(checksum(0, &long[..cut]), &long[cut..]), checksum(0, &long));
        }
    }
}
