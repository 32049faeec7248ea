//! Fuzz target for the RESP parser and the argument decoders.

use firn_resp::parse;
use firn_resp::parse::{ParseStatus, Parser};
use firn_service::redis::glob;
use firn_service::redis::number::{Float, Parsed};

const MAX_BULK: usize = 1_000;

/// Parses `data` in pieces whose lengths cycle through `sizes`. Returns the requests and the protocol error, if any.
fn requests(data: &[u8], sizes: &[usize]) -> (Vec<Vec<Vec<u8>>>, Option<String>) {
    let mut parser = Parser::new(MAX_BULK, 20_000);
    let (mut buffer, mut found, mut rest) = (Vec::new(), Vec::new(), data);
    for size in sizes.iter().cycle() {
        if rest.is_empty() {
            break;
        }
        let (chunk, tail) = rest.split_at((*size).clamp(1, rest.len()));
        buffer.extend_from_slice(chunk);
        rest = tail;
        loop {
            match parser.next(&buffer) {
                Ok(ParseStatus::Request) => {
                    let args = parser.args(&buffer);
                    assert!(!args.is_empty());
                    found.push(args.iter().map(<[u8]>::to_vec).collect());
                }
                Ok(ParseStatus::Incomplete) => break,
                Err(error) => return (found, Some(error.to_string())),
            }
        }
        assert!(parser.missing_bytes(&buffer) <= MAX_BULK + 2);
        buffer.drain(..parser.consumed());
        parser.discard_consumed();
    }
    (found, None)
}

/// Parses a connection's bytes. The requests and the error must not depend on how the bytes are split. Each argument is
/// also decoded as a glob pattern and as a number.
pub fn resp(data: &[u8]) {
    let unsplit = requests(data, &[data.len().max(1)]);
    assert_eq!(requests(data, &[1]), unsplit);
    let sizes: Vec<usize> = data
        .iter()
        .take(8)
        .map(|byte| usize::from(byte % 32))
        .collect();
    if !sizes.is_empty() {
        assert_eq!(requests(data, &sizes), unsplit);
    }
    for request in &unsplit.0 {
        for arg in request {
            let (prefix, _) = glob::literal_prefix(arg);
            assert!(!glob::matches(arg, data) || data.starts_with(&prefix));
            if let Some(value) = parse::integer(arg) {
                assert_eq!(value.to_string().as_bytes(), arg);
            }
            if let Some(Parsed::Finite(float)) = Parsed::read(arg) {
                let _: String = Float::print(float);
            }
        }
    }
}
