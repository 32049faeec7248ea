//! A client's side of RESP2. It shares no code with the server.

/// A reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Reply {
    Status(String),
    Error(String),
    Integer(i64),
    Bulk(Option<String>),
    Array(Vec<Reply>),
}

/// Why no reply was decoded.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Undecoded {
    Incomplete,
    Malformed,
}

impl Reply {
    pub(super) fn status(text: &str) -> Self {
        Self::Status(text.into())
    }

    pub(super) fn is_error(&self) -> bool {
        matches!(self, Self::Error(_))
    }

    /// Decodes the first reply of `input`, and advances past it. No value of the workload has a line break.
    pub(super) fn decode(input: &mut &str) -> Result<Self, Undecoded> {
        let (kind, text) = line(input)?
            .split_at_checked(1)
            .ok_or(Undecoded::Malformed)?;
        match (kind, text.parse::<i64>()) {
            ("+", _) => Ok(Self::status(text)),
            ("-", _) => Ok(Self::Error(text.into())),
            (":", Ok(number)) => Ok(Self::Integer(number)),
            ("$", Ok(-1)) => Ok(Self::Bulk(None)),
            ("$", Ok(length)) => match line(input)? {
                value if value.len() as i64 == length => Ok(Self::Bulk(Some(value.into()))),
                _ => Err(Undecoded::Malformed),
            },
            ("*", Ok(count @ 0..)) => {
                let items: Result<_, _> = (0..count).map(|_| Self::decode(input)).collect();
                items.map(Self::Array)
            }
            _ => Err(Undecoded::Malformed),
        }
    }
}

fn line<'a>(input: &mut &'a str) -> Result<&'a str, Undecoded> {
    let (line, rest) = input.split_once('\n').ok_or(Undecoded::Incomplete)?;
    *input = rest;
    line.strip_suffix('\r').ok_or(Undecoded::Malformed)
}

/// Appends a command whose words are separated by spaces.
pub(super) fn encode(command: &str, out: &mut Vec<u8>) {
    out.extend_from_slice(format!("*{}\r\n", command.split(' ').count()).as_bytes());
    for word in command.split(' ') {
        out.extend_from_slice(format!("${}\r\n{word}\r\n", word.len()).as_bytes());
    }
}
