//! Input decoding: gzip and zstd decompression, UTF-16 conversion and removal of the byte order mark (BOM).

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read, Seek as _, Write as _};
use std::path::Path;

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};
use firn_engine::options::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use flate2::bufread::MultiGzDecoder;

use crate::error::{Failure, Result};
use crate::files;

/// A file or stdin, decompressed.
pub type Input = BufReader<Box<dyn Read>>;

/// Length of the longest magic number.
const MAGIC_BYTES: usize = 4;
const GZIP: &[u8] = b"\x1f\x8b";
const ZSTD: &[u8] = b"\x28\xb5\x2f\xfd";
/// A skippable Zstandard frame starts with a byte from 0x50 to 0x5f, followed by these bytes.
const ZSTD_SKIPPABLE: &[u8] = b"\x2a\x4d\x18";

/// Opens an input file and decompresses gzip or zstd data; `-` is stdin.
pub fn open(path: &Path) -> Result<Input> {
    decompressed(files::open_input(path)?)
}

fn decompressed(mut input: Input) -> Result<Input> {
    let first = first_bytes(&mut input)?;
    let compression = compression(&first);
    let rejoined = BufReader::new(Cursor::new(first.clone()).chain(input));
    Ok(boxed(match compression {
        Some("gzip") => decompressor("gzip", MultiGzDecoder::new(rejoined)),
        Some(name) => decompressor(name, zstd::Decoder::with_buffer(rejoined)?),
        None => Box::new(rejoined),
    }))
}

/// An input that can be read several times, one after the other.
#[derive(Debug)]
pub struct Rewindable(File);

impl Rewindable {
    /// Takes the unread `input` of `path`. A pipe is copied to a temporary file.
    pub fn new(path: &Path, input: Input) -> Result<Self> {
        if let Some(file) = files::open_regular(path)? {
            return Ok(Self(file));
        }
        Self::copy_of(input)
    }

    /// Copies `input` to a temporary file.
    pub(crate) fn copy_of(mut input: Input) -> Result<Self> {
        let mut file = files::temporary()?;
        while let bytes @ [_, ..] = input.fill_buf()? {
            let len = bytes.len();
            file.write_all(bytes).map_err(files::temporary_error)?;
            input.consume(len);
        }
        Ok(Self(file))
    }

    pub(crate) fn of(file: File) -> Self {
        Self(file)
    }

    /// Starts to read from the beginning.
    pub fn open(&self) -> Result<Input> {
        let mut file = self.0.try_clone()?;
        file.rewind()?;
        decompressed(boxed(Box::new(file)))
    }
}

/// Like [`open`], but also strips the BOM and converts UTF-16 to UTF-8.
pub fn open_text(path: &Path) -> Result<Input> {
    text(open(path)?)
}

/// Number of leading bytes used for format detection.
pub(crate) const HEAD_BYTES: usize = 4096;

/// Returns the first `HEAD_BYTES` bytes, and a reader that still yields the whole input.
pub(crate) fn peek_head(input: Input) -> Result<(Vec<u8>, Input)> {
    peek(input, HEAD_BYTES as u64)
}

/// Like [`peek_head`], for the first `bytes` bytes.
pub(crate) fn peek(mut input: Input, bytes: u64) -> Result<(Vec<u8>, Input)> {
    let mut head = Vec::new();
    input.by_ref().take(bytes).read_to_end(&mut head)?;
    let rejoined = Cursor::new(head.clone()).chain(input);
    Ok((head, boxed(Box::new(rejoined))))
}

/// The length of a regular file, for progress reports; `None` for a pipe or a compressed file.
pub fn len(path: &Path) -> Option<u64> {
    let len = files::input_len(path)?;
    let first = first_bytes(&mut files::open_input(path).ok()?).ok()?;
    compression(&first).is_none().then_some(len)
}

/// Strips the BOM and converts UTF-16 to UTF-8.
pub(crate) fn text(mut input: Input) -> Result<Input> {
    let first = first_bytes(&mut input)?;
    if let [1..=127, 0, 1..=127, 0] | [0, 1..=127, 0, 1..=127] = first[..] {
        let detail = "cannot read UTF-16 without a byte order mark: save the file as UTF-8";
        return Err(Failure::usage(detail));
    }
    let (encoding, mark_len) = Encoding::for_bom(&first).unwrap_or((UTF_8, 0));
    let rest = boxed(Box::new(
        Cursor::new(first[mark_len..].to_vec()).chain(input),
    ));
    if encoding == UTF_8 {
        return Ok(rest);
    }
    Ok(boxed(Box::new(Utf16 {
        from: rest,
        decoder: encoding.new_decoder_without_bom_handling(),
        has_ended: false,
    })))
}

/// Detects the compression format from a file's first bytes.
fn compression(first: &[u8]) -> Option<&'static str> {
    let skippable = matches!(first, [0x50..=0x5f, rest @ ..] if rest.starts_with(ZSTD_SKIPPABLE));
    match first {
        _ if first.starts_with(GZIP) => Some("gzip"),
        _ if first.starts_with(ZSTD) || skippable => Some("zstd"),
        _ => None,
    }
}

fn boxed(input: Box<dyn Read>) -> Input {
    const BUFFER: usize = 256 << 10;
    BufReader::with_capacity(BUFFER, input)
}

fn first_bytes(input: &mut Input) -> Result<Vec<u8>> {
    let mut first = Vec::new();
    input.take(MAGIC_BYTES as u64).read_to_end(&mut first)?;
    Ok(first)
}

fn decompressor(name: &'static str, from: impl Read + 'static) -> Box<dyn Read> {
    Box::new(Decompressor { name, from })
}

/// A decompressing reader that prefixes its errors with the format's name.
struct Decompressor<R> {
    name: &'static str,
    from: R,
}

impl<R: Read> Read for Decompressor<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.from.read(buffer).map_err(|error| {
            let detail = match error.kind() {
                io::ErrorKind::UnexpectedEof => "the file is cut short".into(),
                _ => explain(error.to_string()),
            };
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{}: {detail}", self.name),
            )
        })
    }
}

/// Adds advice to two error messages of the Zstandard library. They are matched by text, because the errors have no
/// code.
fn explain(message: String) -> String {
    match message.as_str() {
        "Frame requires too much memory for decoding" => {
            "the window exceeds the limit of 128 MiB: decompress with `zstd -d --long=31`".into()
        }
        "Restored data doesn't match checksum" => "wrong checksum: copy the file again".into(),
        _ => message,
    }
}

/// A reader that converts UTF-16 to UTF-8. It fails at invalid input, which `encoding_rs_io` would silently replace.
///
/// REQUIRES: each read has room for a whole character, as the reads of a [`BufReader`] have.
struct Utf16 {
    from: Input,
    decoder: Decoder,
    has_ended: bool,
}

impl Read for Utf16 {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !self.has_ended {
            let bytes = self.from.fill_buf()?;
            self.has_ended = bytes.is_empty();
            let (result, read, written) =
                self.decoder
                    .decode_to_utf8_without_replacement(bytes, buffer, self.has_ended);
            self.from.consume(read);
            if let DecoderResult::Malformed(..) = result {
                let detail = "invalid UTF-16: save the file as UTF-8";
                return Err(io::Error::new(io::ErrorKind::InvalidData, detail));
            }
            if written > 0 {
                return Ok(written);
            }
        }
        Ok(0)
    }
}

/// Maximum line length: the largest key and value at six bytes per JSON-escaped byte, plus framing.
pub const MAX_LINE_BYTES: usize = (MAX_KEY_BYTES + MAX_VALUE_BYTES) * 6 + 4096;

/// Maximum length of a line or row that has a key and a value without escapes.
pub(crate) const MAX_PLAIN_LINE_BYTES: usize = MAX_KEY_BYTES + MAX_VALUE_BYTES + (1 << 20);
/// A longer line of NDJSON is read to its end only if it starts with `{`.
const MAX_OTHER_LINE_BYTES: usize = 1 << 20;

/// Reads the next line, including its newline, into `line`. Returns its length, or 0 at the end of the input.
pub(crate) fn next_line(
    input: &mut Input,
    line: &mut Vec<u8>,
    number: &mut u64,
    max_bytes: usize,
) -> Result<usize> {
    line.clear();
    *number += 1;
    extend_line(input, line, *number, max_bytes)
}

/// Like `next_line`, for a JSON object.
pub fn next_json_line(input: &mut Input, line: &mut Vec<u8>, number: &mut u64) -> Result<usize> {
    match next_line(input, line, number, MAX_OTHER_LINE_BYTES) {
        Err(_)
            if line.len() == MAX_OTHER_LINE_BYTES && line.trim_ascii_start().starts_with(b"{") =>
        {
            extend_line(input, line, *number, MAX_LINE_BYTES)
        }
        read => read,
    }
}

fn extend_line(
    input: &mut Input,
    line: &mut Vec<u8>,
    number: u64,
    max_bytes: usize,
) -> Result<usize> {
    let room = (max_bytes - line.len()) as u64;
    input.by_ref().take(room).read_until(b'\n', line)?;
    if line.len() == max_bytes && !line.ends_with(b"\n") {
        let message = format!("line {number}: longer than {max_bytes} bytes");
        return Err(
            Failure::usage(message).advise("check the format and the line endings of the input")
        );
    }
    Ok(line.len())
}
