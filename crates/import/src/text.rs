//! Text forms of bytes, numbers and JSON errors, for input and messages.

/// Decodes two hexadecimal digits per byte. Returns `None` for any other input.
pub fn hex_decode(digits: &[u8]) -> Option<Vec<u8>> {
    let (pairs, []) = digits.as_chunks::<2>() else {
        return None;
    };
    pairs
        .iter()
        .map(|pair| Some(hex_digit(pair[0])? << 4 | hex_digit(pair[1])?))
        .collect()
}

/// The value of a hexadecimal digit.
pub fn hex_digit(byte: u8) -> Option<u8> {
    (byte as char).to_digit(16).map(|digit| digit as u8)
}

/// Escapes bytes for a terminal, so that a key cannot move the cursor or end the line. Printable text is unchanged;
/// other bytes and the backslash become `\\`, `\n`, `\r`, `\t` or `\xHH`.
pub fn escape(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\\' => out.push_str("\\\\"),
                '\n' => out.push_str("\\n"),
                '\r' => out.push_str("\\r"),
                '\t' => out.push_str("\\t"),
                c if c.is_control() => {
                    let mut buffer = [0; 4];
                    push_hex(&mut out, c.encode_utf8(&mut buffer).as_bytes());
                }
                c => out.push(c),
            }
        }
        push_hex(&mut out, chunk.invalid());
    }
    out
}

/// The inverse of [`escape`]. Also accepts `\0` and `\"`.
///
/// # Errors
/// An escape is unknown or incomplete.
pub fn unescape(argument: &[u8]) -> Result<Vec<u8>, &'static str> {
    let mut out = Vec::with_capacity(argument.len());
    let mut rest = argument.iter().copied();
    while let Some(byte) = rest.next() {
        if byte != b'\\' {
            out.push(byte);
            continue;
        }
        out.push(match rest.next() {
            Some(b'n') => b'\n',
            Some(b'r') => b'\r',
            Some(b't') => b'\t',
            Some(b'0') => 0,
            Some(b'\\') => b'\\',
            Some(b'"') => b'"',
            Some(b'x') => {
                let mut digit = || rest.next().and_then(hex_digit);
                match (digit(), digit()) {
                    (Some(high), Some(low)) => high << 4 | low,
                    _ => return Err("\\x requires two hexadecimal digits"),
                }
            }
            _ => return Err("unknown escape; use \\n \\r \\t \\0 \\\\ or \\xHH"),
        });
    }
    Ok(out)
}

/// Escapes the start of a key for a message.
pub fn show_key(key: &[u8]) -> String {
    match key.get(..100).filter(|_| key.len() > 100) {
        Some(start) => escape(start) + "...",
        None => escape(key),
    }
}

fn push_hex(out: &mut String, bytes: &[u8]) {
    const DIGITS: [char; 16] = [
        '0', '1', '2', '3', '4', '5', '6', '7', '8', '9', 'a', 'b', 'c', 'd', 'e', 'f',
    ];
    for &byte in bytes {
        out.push_str("\\x");
        out.push(DIGITS[usize::from(byte >> 4)]);
        out.push(DIGITS[usize::from(byte & 15)]);
    }
}

/// Formats a number with thousands separators, such as `1,234,567`.
pub fn count(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::with_capacity(digits.len() + digits.len() / 3);
    for (i, c) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            out.push(',');
        }
        out.push(c);
    }
    out
}

/// Formats the JSON error of one input line. Drops the parser's line number, which is always 1; the caller adds the
/// real one.
pub fn json_error(error: &serde_json::Error) -> String {
    let mut text = error.to_string();
    if error.is_syntax() && text.starts_with("expected") {
        text.insert_str(0, "this is not JSON: ");
    }
    text.replace(" at line 1 column ", " at column ").replace(
        "invalid unicode code point",
        "invalid UTF-8 (save the file as UTF-8)",
    )
}
