//! CRC-64/Jones, the checksum of files and payloads.

/// Table `n` advances a byte by `n` further bytes, so that eight bytes take one step ("slicing by 8").
static TABLES: [[u64; 256]; 8] = {
    let mut tables = [[0; 256]; 8];
    let mut byte = 0;
    while byte < 256 {
        let (mut crc, mut bit) = (byte as u64, 0);
        while bit < 64 {
            crc = crc >> 1 ^ ((crc & 1) * 0x95ac_9329_ac4b_c9b5);
            tables[bit / 8][byte] = crc;
            bit += 1;
        }
        byte += 1;
    }
    tables
};

/// Extends the checksum `crc` over `bytes`. The initial value is 0.
pub fn crc64(mut crc: u64, bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks::<8>();
    for word in words {
        let mixed = (crc ^ u64::from_le_bytes(*word)).to_le_bytes();
        crc = 0;
        for (at, byte) in mixed.into_iter().enumerate() {
            crc ^= TABLES[7 - at][usize::from(byte)];
        }
    }
    let step = |crc: u64, byte: &u8| TABLES[0][usize::from(crc as u8 ^ byte)] ^ crc >> 8;
    rest.iter().fold(crc, step)
}
