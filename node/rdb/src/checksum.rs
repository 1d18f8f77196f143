//! The checksum of RDB files and `DUMP` payloads: CRC-64/Jones, reflected, with initial value 0. It is computed with
//! slicing-by-8.

const POLYNOMIAL: u64 = 0x95ac_9329_ac4b_c9b5;

/// Lookup tables for slicing-by-8. `TABLES[n][b]` is the CRC of byte `b` followed by `n` zero bytes.
static TABLES: [[u64; 256]; 8] = {
    let mut tables = [[0; 256]; 8];
    let mut index = 0;
    while index < 256 {
        let mut crc = index as u64;
        let mut bit = 0;
        while bit < 8 {
            crc = if crc & 1 != 0 { crc >> 1 ^ POLYNOMIAL } else { crc >> 1 };
            bit += 1;
        }
        tables[0][index] = crc;
        index += 1;
    }

    let mut table = 1;
    while table < 8 {
        let mut index = 0;
        while index < 256 {
            let before: u64 = tables[table - 1][index];
            tables[table][index] = tables[0][(before & 255) as usize] ^ before >> 8;
            index += 1;
        }
        table += 1;
    }
    tables
};

/// Extends the checksum `before` with `bytes`. Pass 0 to start a new checksum.
pub fn checksum(before: u64, bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks::<8>();
    let crc = words.iter().fold(before, |crc, word| {
        let mixed = (crc ^ u64::from_le_bytes(*word)).to_le_bytes();
        (0..8).fold(0, |crc, index| crc ^ TABLES[7 - index][usize::from(mixed[index])])
    });
    rest.iter().fold(crc, |crc, byte| TABLES[0][usize::from(crc as u8 ^ byte)] ^ crc >> 8)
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
