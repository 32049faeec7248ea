//! The zero-copy parser of RESP requests.
//!
//! ```text
//! request := '*' count CRLF ( '$' length CRLF bytes CRLF )*     what clients send
//!          | words LF                                           inline, what people type
//! ```
//!
//! [`Parser`] reads a growing buffer and returns the positions of the arguments. It copies only inline requests. It
//! keeps its position between calls, so a request that arrives byte by byte costs no more than one that arrives whole.
//! An error is fatal: the caller reports it to the client and closes the connection.
//!
//! Invariants: every span lies within the bytes seen so far, and the same bytes yield the same requests and the same
//! error, however they are split across reads.

/// Maximum number of arguments in a request.
pub const MAX_ARGS: i64 = 1 << 20;
/// Maximum length in bytes of an inline request, and of a count or length line.
pub const MAX_INLINE_BYTES: usize = 64 << 10;

/// Maximum number of arguments before the client has authenticated, as in Redis.
const MAX_UNAUTHENTICATED_ARGS: i64 = 10;
/// Longest argument before the client has authenticated, as in Redis.
const MAX_UNAUTHENTICATED_BULK: usize = 16 << 10;

/// The first bytes of a TLS connection: a handshake record, major version 3.
const TLS: [u8; 2] = [22, 3];

pub use firn_service::redis::args::{Args, Span, integer};

/// A fatal error in the input. Where Redis has the same error, the message is that of Redis.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum ProtocolError {
    /// An inline request is too long.
    #[display("Protocol error: too big inline request")]
    BigInline,
    /// The line with the argument count is too long.
    #[display("Protocol error: too big mbulk count string")]
    BigCount,
    /// The line with an argument's length is too long.
    #[display("Protocol error: too big bulk count string")]
    BigLength,
    /// The argument count is invalid or too large.
    #[display("Protocol error: invalid multibulk length")]
    BadCount,
    /// An argument's length is invalid or too large.
    #[display("Protocol error: invalid bulk length")]
    BadLength,
    /// Too many arguments from a client that has not authenticated.
    #[display("Protocol error: unauthenticated multibulk length")]
    UnauthenticatedCount,
    /// Too long an argument from a client that has not authenticated.
    #[display("Protocol error: unauthenticated bulk length")]
    UnauthenticatedLength,
    /// An argument does not start with `$`.
    #[display("Protocol error: expected '$', got '{}'", printable(*_0))]
    NoDollar(u8),
    /// An inline request has unbalanced quotes.
    #[display("Protocol error: unbalanced quotes in request")]
    Quotes,
    /// A request exceeds this limit, in bytes.
    #[display("Protocol error: request exceeds the limit of {_0} bytes")]
    BigRequest(usize),
    /// The client started a TLS handshake, whose lack of a line end would otherwise stall the parser.
    #[display("Protocol error: this port does not speak TLS")]
    Tls,
}

/// The character that stands for `byte` in an error reply, which is one line of ASCII.
fn printable(byte: u8) -> char {
    match byte {
        b'\r' | b'\n' => ' ',
        0x20..=0x7e => char::from(byte),
        _ => '?',
    }
}

/// The result of a parse step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParseStatus {
    /// A request; its arguments are in [`Parser::args`].
    Request,
    /// More input is needed.
    Incomplete,
}

/// An incremental parser of requests in a growing buffer.
#[derive(Debug)]
pub struct Parser {
    /// Offset of the current request.
    start: usize,
    /// Offset up to which the input has been parsed.
    at: usize,
    /// The number of arguments still to be read, once the count is known.
    missing: Option<u32>,
    /// The length of the argument that is being read.
    length: Option<usize>,
    spans: Vec<Span>,
    /// The arguments of an inline request, with quotes and escapes removed.
    unquoted: Vec<u8>,
    is_unquoted: bool,
    max_bulk: usize,
    max_request: usize,
    /// Whether the small limits for clients that have not authenticated apply.
    pub is_unauthenticated: bool,
}

/// Appends the keys of the `GET` requests at the start of `buffer` to `keys`, up to a total of `max`. Stops at the
/// first request that is incomplete or not in the usual encoding. The keys are only used for prefetching; [`Parser`]
/// still decides what is a request.
pub fn peek_get_keys<'a>(mut buffer: &'a [u8], max: usize, keys: &mut Vec<&'a [u8]>) {
    while keys.len() < max {
        let Some((key, rest)) = peek_get_key(buffer) else {
            return;
        };
        keys.push(key);
        buffer = rest;
    }
}

fn peek_get_key(buffer: &[u8]) -> Option<(&[u8], &[u8])> {
    let (name, rest) = buffer.strip_prefix(b"*2\r\n$3\r\n")?.split_at_checked(3)?;
    let mut rest = rest.strip_prefix(b"\r\n$")?;
    if !name.eq_ignore_ascii_case(b"get") {
        return None;
    }
    let mut len = 0;
    // Read at most five digits, because a key has at most 64 KiB.
    for _ in 0..5 {
        match rest.split_first()? {
            (digit @ b'0'..=b'9', after) => {
                len = 10 * len + usize::from(digit - b'0');
                rest = after;
            }
            _ => break,
        }
    }
    let (key, rest) = rest.strip_prefix(b"\r\n")?.split_at_checked(len)?;
    Some((key, rest.strip_prefix(b"\r\n")?))
}

/// Reads a line with `kind` and a number of up to three digits. Returns the number and the bytes after the line.
#[inline]
fn short_number(kind: u8, bytes: &[u8]) -> Option<(usize, &[u8])> {
    let digit = |byte: &u8| usize::from(byte - b'0');
    match bytes.strip_prefix(&[kind])? {
        [a @ b'0'..=b'9', b'\r', b'\n', rest @ ..] => Some((digit(a), rest)),
        [a @ b'1'..=b'9', b @ b'0'..=b'9', b'\r', b'\n', rest @ ..] => {
            Some((10 * digit(a) + digit(b), rest))
        }
        [a @ b'1'..=b'9', b @ b'0'..=b'9', c @ b'0'..=b'9', rest @ ..] => {
            let number = 100 * digit(a) + 10 * digit(b) + digit(c);
            Some((number, rest.strip_prefix(b"\r\n")?))
        }
        _ => None,
    }
}

impl Parser {
    /// Creates a parser for a new stream. `max_bulk` limits the bytes of an argument, and `max_request` those of a
    /// whole request (capped at 2 GiB).
    pub fn new(max_bulk: usize, max_request: usize) -> Self {
        Self {
            start: 0,
            at: 0,
            missing: None,
            length: None,
            spans: Vec::new(),
            unquoted: Vec::new(),
            is_unquoted: false,
            max_bulk,
            max_request: max_request.min(u32::MAX as usize / 2),
            is_unauthenticated: false,
        }
    }

    /// The arguments of the request that [`Parser::next`] found.
    pub fn args<'a>(&'a self, buffer: &'a [u8]) -> Args<'a> {
        let bytes = if self.is_unquoted {
            &self.unquoted[..]
        } else {
            buffer
        };
        Args::new(bytes, &self.spans)
    }

    /// How many bytes of the buffer belong to finished requests.
    pub fn consumed(&self) -> usize {
        self.start
    }

    /// Adjusts the offsets after the caller has removed the first [`Parser::consumed`] bytes of the buffer. Call this
    /// only after [`Parser::next`] returned `Incomplete`.
    pub fn discard_consumed(&mut self) {
        let by = self.start;
        self.at -= by;
        self.start = 0;
        for (from, to) in &mut self.spans {
            *from = from.saturating_sub(by as u32);
            *to = to.saturating_sub(by as u32);
        }
        if self.spans.capacity() > 4_096 && self.missing.is_none() {
            self.spans = Vec::new();
        }
    }

    /// How many bytes the argument that is being read still lacks, if its length is known.
    pub fn missing_bytes(&self, buffer: &[u8]) -> usize {
        match self.length {
            Some(length) => (self.at + length + 2).saturating_sub(buffer.len()),
            None => 0,
        }
    }

    /// Parses the next request. This invalidates the arguments of the previous one.
    ///
    /// # Errors
    /// A protocol error, from which the stream cannot recover.
    pub fn next(&mut self, buffer: &[u8]) -> Result<ParseStatus, ProtocolError> {
        if self.missing.is_none() {
            if let Some(end) = self.whole_request(buffer) {
                self.start = end;
                self.at = end;
                return Ok(ParseStatus::Request);
            }
            // Skip empty requests, which get no reply.
            loop {
                self.is_unquoted = false;
                self.spans.clear();
                let Some(&first) = buffer.get(self.start) else {
                    return Ok(ParseStatus::Incomplete);
                };
                if first != b'*' {
                    if buffer[self.start..].starts_with(&TLS) {
                        return Err(ProtocolError::Tls);
                    }
                    match self.inline(buffer)? {
                        None => return Ok(ParseStatus::Incomplete),
                        Some(true) => return Ok(ParseStatus::Request),
                        Some(false) => continue,
                    }
                }
                let Some(line) = self.line(buffer, ProtocolError::BigCount)? else {
                    return Ok(ParseStatus::Incomplete);
                };
                let count = integer(&buffer[line.0..line.1]);
                let Some(count) = count.filter(|&count| count <= MAX_ARGS) else {
                    return Err(ProtocolError::BadCount);
                };
                if self.is_unauthenticated && count > MAX_UNAUTHENTICATED_ARGS {
                    return Err(ProtocolError::UnauthenticatedCount);
                }
                if count > 0 {
                    self.missing = Some(count as u32);
                    break;
                }
                self.start = self.at;
            }
        }
        while let Some(missing) = self.missing.filter(|&missing| missing > 0) {
            if !self.argument(buffer)? {
                return Ok(ParseStatus::Incomplete);
            }
            self.missing = Some(missing - 1);
        }
        self.missing = None;
        self.start = self.at;
        Ok(ParseStatus::Request)
    }

    /// The fast path, for a complete request in the usual encoding that is far from the limits. Returns its end.
    #[inline]
    fn whole_request(&mut self, buffer: &[u8]) -> Option<usize> {
        let (count, mut rest) = short_number(b'*', buffer.get(self.start..)?)?;
        if count == 0 || self.is_unauthenticated {
            return None;
        }
        self.is_unquoted = false;
        self.spans.clear();
        for _ in 0..count {
            let (length, argument) = short_number(b'$', rest)?;
            rest = argument.get(length + 2..)?;
            let at = buffer.len() - argument.len();
            self.spans.push((at as u32, (at + length) as u32));
        }
        let end = buffer.len() - rest.len();
        (end - self.start <= self.max_bulk.min(self.max_request)).then_some(end)
    }

    fn argument(&mut self, buffer: &[u8]) -> Result<bool, ProtocolError> {
        let length = match self.length {
            Some(length) => length,
            None => {
                let Some(&first) = buffer.get(self.at) else {
                    return Ok(false);
                };
                if first != b'$' {
                    // Report the missing `$` only once the whole line has arrived, as Redis does.
                    return match self.line_from(buffer, self.at, ProtocolError::BigLength)? {
                        None => Ok(false),
                        Some(_) => Err(ProtocolError::NoDollar(first)),
                    };
                }
                let Some(line) = self.line(buffer, ProtocolError::BigLength)? else {
                    return Ok(false);
                };
                let length = integer(&buffer[line.0..line.1])
                    .and_then(|length| usize::try_from(length).ok())
                    .ok_or(ProtocolError::BadLength)?;
                if self.is_unauthenticated && length > MAX_UNAUTHENTICATED_BULK {
                    return Err(ProtocolError::UnauthenticatedLength);
                }
                if length > self.max_bulk {
                    return Err(ProtocolError::BadLength);
                }
                let request_len = self.at - self.start + length;
                if request_len > self.max_request {
                    return Err(ProtocolError::BigRequest(self.max_request));
                }
                self.length = Some(length);
                length
            }
        };
        let end = self.at + length;
        if buffer.len() < end + 2 {
            return Ok(false);
        }
        self.spans.push((self.at as u32, end as u32));
        self.at = end + 2;
        self.length = None;
        Ok(true)
    }

    /// Returns the span of the line at `self.at`, without its type byte, and advances past the line.
    fn line(
        &mut self,
        buffer: &[u8],
        too_long: ProtocolError,
    ) -> Result<Option<(usize, usize)>, ProtocolError> {
        let from = self.at.max(self.start);
        let Some(end) = self.line_from(buffer, from, too_long)? else {
            return Ok(None);
        };
        // As in Redis, the byte after CR is assumed to be LF.
        if buffer.len() < end + 2 {
            return Ok(None);
        }
        self.at = end + 2;
        Ok(Some((from + 1, end)))
    }

    fn line_from(
        &self,
        buffer: &[u8],
        from: usize,
        too_long: ProtocolError,
    ) -> Result<Option<usize>, ProtocolError> {
        let rest = &buffer[from..];
        // Bounds the bytes that are rescanned while the line is incomplete.
        let seen = &rest[..rest.len().min(MAX_INLINE_BYTES + 1)];
        match seen.iter().position(|&b| b == b'\r') {
            Some(end) => Ok(Some(from + end)),
            None if rest.len() > MAX_INLINE_BYTES => Err(too_long),
            None => Ok(None),
        }
    }

    /// Parses an inline request. Returns whether it has any words, or `None` if it is incomplete.
    fn inline(&mut self, buffer: &[u8]) -> Result<Option<bool>, ProtocolError> {
        let from = self.at.max(self.start);
        let rest = &buffer[from..];
        let Some(end) = rest.iter().position(|&b| b == b'\n') else {
            // The bytes so far contain no LF, so do not scan them again.
            self.at = buffer.len();
            if buffer.len() - self.start > MAX_INLINE_BYTES {
                return Err(ProtocolError::BigInline);
            }
            return Ok(None);
        };
        let end = from + end;
        if end - self.start > MAX_INLINE_BYTES {
            return Err(ProtocolError::BigInline);
        }
        let mut line = &buffer[self.start..end];
        if let [head @ .., b'\r'] = line {
            line = head;
        }
        if let Some(end) = line.iter().position(|&b| b == 0) {
            line = &line[..end];
        }
        self.unquoted.clear();
        self.is_unquoted = true;
        split_words(line, &mut self.unquoted, &mut self.spans)?;
        self.at = end + 1;
        self.start = self.at;
        Ok(Some(!self.spans.is_empty()))
    }
}

fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | b'\r' | 0x0b | 0x0c)
}

/// Splits a line into words: bare, in double quotes with escapes, in single quotes.
fn split_words(line: &[u8], out: &mut Vec<u8>, spans: &mut Vec<Span>) -> Result<(), ProtocolError> {
    let mut rest = line;
    loop {
        while let [first, tail @ ..] = rest
            && is_space(*first)
        {
            rest = tail;
        }
        if rest.is_empty() {
            return Ok(());
        }
        let from = out.len();
        let mut quote = None;
        loop {
            let Some((&byte, tail)) = rest.split_first() else {
                if quote.is_some() {
                    return Err(ProtocolError::Quotes);
                }
                break;
            };
            rest = tail;
            match (quote, byte) {
                (None, byte) if is_space(byte) => break,
                (None, b'"' | b'\'') => quote = Some(byte),
                (Some(open), byte) if open == byte => {
                    // A closing quote must be followed by a space or by the end of the line.
                    if rest.first().is_some_and(|&next| !is_space(next)) {
                        return Err(ProtocolError::Quotes);
                    }
                    break;
                }
                (Some(b'"'), b'\\') => rest = unescape(rest, out),
                (Some(b'\''), b'\\') if rest.first() == Some(&b'\'') => {
                    out.push(b'\'');
                    rest = &rest[1..];
                }
                (_, byte) => out.push(byte),
            }
        }
        spans.push((from as u32, out.len() as u32));
    }
}

/// Decodes the escape sequence after a backslash in double quotes, and returns the remaining input.
fn unescape<'a>(rest: &'a [u8], out: &mut Vec<u8>) -> &'a [u8] {
    let hex = |digit: u8| char::from(digit).to_digit(16).map(|digit| digit as u8);
    if let [b'x', high, low, tail @ ..] = rest
        && let (Some(high), Some(low)) = (hex(*high), hex(*low))
    {
        out.push(high << 4 | low);
        return tail;
    }
    let Some((&byte, tail)) = rest.split_first() else {
        out.push(b'\\');
        return rest;
    };
    out.push(match byte {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 0x08,
        b'a' => 0x07,
        other => other,
    });
    tail
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    type Outcome = (Vec<Vec<Vec<u8>>>, Option<ProtocolError>);

    /// Feeds the pieces one after the other, as a connection does.
    fn feed<'a>(fragments: impl IntoIterator<Item = &'a [u8]>) -> Outcome {
        let mut parser = Parser::new(1_000, 100_000);
        let mut buffer = Vec::new();
        let mut requests = Vec::new();
        for fragment in fragments {
            buffer.extend_from_slice(fragment);
            loop {
                match parser.next(&buffer) {
                    Ok(ParseStatus::Request) => {
                        requests.push(parser.args(&buffer).iter().map(<[u8]>::to_vec).collect());
                    }
                    Ok(ParseStatus::Incomplete) => break,
                    Err(error) => return (requests, Some(error)),
                }
            }
            buffer.drain(..parser.consumed());
            parser.discard_consumed();
        }
        (requests, None)
    }

    fn words(bytes: &[u8]) -> Vec<Vec<String>> {
        let (requests, error) = feed([bytes]);
        assert_eq!(error, None);
        let text = |word: &Vec<u8>| String::from_utf8_lossy(word).into_owned();
        requests
            .iter()
            .map(|r| r.iter().map(text).collect())
            .collect()
    }

    #[test]
    fn get_lookahead_matches_the_parser() {
        let keys_ahead = |bytes: &[u8]| {
            let mut keys = Vec::new();
            peek_get_keys(bytes, 3, &mut keys);
            keys.iter().map(|key| key.to_vec()).collect::<Vec<_>>()
        };
        let get = b"*2\r\n$3\r\nGeT\r\n$2\r\nab\r\n";
        assert_eq!(keys_ahead(&get.repeat(2)), [b"ab", b"ab"]);
        assert_eq!(keys_ahead(&get.repeat(9)).len(), 3);
        for cut in 0..get.len() {
            assert!(keys_ahead(&get[..cut]).is_empty());
        }
        for other in [
            &b"*2\r\n$3\r\nset\r\n$2\r\nab\r\n"[..],
            b"*3\r\n$3\r\nget\r\n$2\r\nab\r\n",
            b"*2\r\n$3\r\nget\r\n$999999\r\nab\r\n",
            b"*2\r\n$3\r\nget\r\n$3\r\nab\r\n",
            b"*2\r\n$3\r\nget\r\n$-1\r\nab\r\n",
            b"*2\r\n$3\r\nget\r\n$2\r\nabc\r\n",
            b"get ab\r\n",
        ] {
            assert!(keys_ahead(other).is_empty());
        }
    }

    #[test]
    fn bulk_and_inline_requests_follow_each_other() {
        let bytes = b"*2\r\n$3\r\nGET\r\n$1\r\na\r\nPING\r\n*0\r\n\r\n*-1\r\n\r\n*1\r\n$0\r\n\r\n set a \"b\\x41\\n\" 'c\\'d' \n";
        let expected: Vec<Vec<&str>> = vec![
            vec!["GET", "a"],
            vec!["PING"],
            vec![""],
            vec!["set", "a", "bA\n", "c'd"],
        ];
        assert_eq!(words(bytes), expected);
    }

    #[test]
    fn error_messages_match_redis() {
        let long = vec![b'a'; MAX_INLINE_BYTES + 1];
        let mut count = b"*".to_vec();
        count.extend(vec![b'1'; MAX_INLINE_BYTES + 1]);
        let mut length = b"*1\r\n$".to_vec();
        length.extend(vec![b'1'; MAX_INLINE_BYTES + 1]);
        for (bytes, text) in [
            (&b"*x\r\n"[..], "invalid multibulk length"),
            (b"*1048577\r\n", "invalid multibulk length"),
            (b"*1\r\n$x\r\n", "invalid bulk length"),
            (b"*1\r\n$-1\r\n", "invalid bulk length"),
            (b"*1\r\n$1001\r\n", "invalid bulk length"),
            (b"*1\r\n+OK\r\n", "expected '$', got '+'"),
            (b"*1\r\n\r\n", "expected '$', got ' '"),
            (b"set \"a\n", "unbalanced quotes in request"),
            (b"set \"a\"b\n", "unbalanced quotes in request"),
            (&long, "too big inline request"),
            (&count, "too big mbulk count string"),
            (&length, "too big bulk count string"),
        ] {
            let (_, error) = feed([bytes]);
            assert_eq!(
                error.map(|e| e.to_string()),
                Some(format!("Protocol error: {text}"))
            );
        }
        let mut many = b"*200\r\n".to_vec();
        for _ in 0..200 {
            many.extend_from_slice(b"$1000\r\n");
            many.extend_from_slice(&[b'x'; 1000]);
            many.extend_from_slice(b"\r\n");
        }
        let (_, error) = feed([&many[..]]);
        assert_eq!(error, Some(ProtocolError::BigRequest(100_000)));
    }

    #[test]
    fn numbers_are_strict() {
        for (text, value) in [
            ("0", Some(0)),
            ("-1", Some(-1)),
            ("9223372036854775807", Some(i64::MAX)),
            ("-9223372036854775808", Some(i64::MIN)),
            ("9223372036854775808", None),
            ("-9223372036854775809", None),
            ("-0", None),
            ("01", None),
            ("+1", None),
            (" 1", None),
            ("1 ", None),
            ("", None),
            ("-", None),
            ("99999999999999999999", None),
        ] {
            assert_eq!(integer(text.as_bytes()), value, "{text}");
        }
    }

    #[test]
    fn the_fast_path_agrees_with_the_incremental_one() {
        for length in ["0", "9", "10", "99", "100", "999", "1000", "01", "010"] {
            let argument = "x".repeat(length.parse().unwrap());
            for count in [1, 10, 100] {
                let arguments = format!("${length}\r\n{argument}\r\n").repeat(count);
                let bytes = format!("*{count}\r\n{arguments}PING\r\n").into_bytes();
                assert_eq!(
                    feed([&bytes[..]]),
                    feed(bytes.chunks(1)),
                    "{count} of {length}"
                );
            }
        }
    }

    fn stream() -> impl Strategy<Value = Vec<u8>> {
        let word = prop_oneof![
            proptest::collection::vec(any::<u8>(), 0..8),
            Just(b"GET".to_vec()),
        ];
        let bulk = proptest::collection::vec(word, 0..5).prop_map(|words| {
            let mut out = format!("*{}\r\n", words.len()).into_bytes();
            for word in words {
                out.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
                out.extend_from_slice(&word);
                out.extend_from_slice(b"\r\n");
            }
            out
        });
        let inline = "[ a-c'\"\\\\x0-9]{0,12}\r?\n".prop_map(String::into_bytes);
        let noise = proptest::collection::vec(
            prop_oneof![
                Just(b'*'),
                Just(b'$'),
                Just(b'\r'),
                Just(b'\n'),
                Just(b'1'),
                any::<u8>()
            ],
            0..12,
        );
        let part = prop_oneof![6 => bulk, 3 => inline, 1 => noise];
        proptest::collection::vec(part, 0..6).prop_map(|parts| parts.concat())
    }

    proptest! {
        #[test]
        fn fragmentation_does_not_change_the_result(
            bytes in stream(),
            cuts in proptest::collection::vec(any::<prop::sample::Index>(), 0..8),
        ) {
            let unfragmented = feed([&bytes[..]]);
            prop_assert_eq!(&feed(bytes.chunks(1)), &unfragmented);
            let mut at: Vec<usize> = cuts.iter().map(|cut| cut.index(bytes.len() + 1)).collect();
            at.extend([0, bytes.len()]);
            at.sort_unstable();
            let fragments: Vec<&[u8]> = at.windows(2).map(|w| &bytes[w[0]..w[1]]).collect();
            prop_assert_eq!(&feed(fragments), &unfragmented);
        }

        #[test]
        fn encoded_requests_round_trip(
            words in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..40), 1..8),
        ) {
            let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
            for word in &words {
                bytes.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
                bytes.extend_from_slice(word);
                bytes.extend_from_slice(b"\r\n");
            }
            prop_assert_eq!(feed([&bytes[..]]), (vec![words], None));
        }
    }
}
